/* Sets the wall clock two years back, as a preloaded library. See capture.py.
 * libfaketime does not suit: it breaks Python's time.sleep and librdkafka's timed waits. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <pthread.h>
#include <semaphore.h>
#include <sys/time.h>
#include <threads.h>
#include <time.h>

#define YEAR_S (365L * 86400)
#define BACK_S (2 * YEAR_S)
#define FIND_REAL(name) \
    static __typeof__(name) *real; \
    if (!real) real = dlsym(RTLD_NEXT, #name)

int clock_gettime(clockid_t clock, struct timespec *now) {
    FIND_REAL(clock_gettime);
    int result = real(clock, now);
    if (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE) now->tv_sec -= BACK_S;
    return result;
}

int gettimeofday(struct timeval *now, void *zone) {
    FIND_REAL(gettimeofday);
    int result = real(now, zone);
    now->tv_sec -= BACK_S;
    return result;
}

/* The kernel has the true time. Monotonic deadlines and true ones are far from the false time. */
static struct timespec for_kernel(struct timespec deadline) {
    time_t from_false_time = deadline.tv_sec - (time(NULL) - BACK_S);
    if (-YEAR_S < from_false_time && from_false_time < YEAR_S) deadline.tv_sec += BACK_S;
    return deadline;
}

int cnd_timedwait(cnd_t *condition, mtx_t *mutex, const struct timespec *deadline) {
    FIND_REAL(cnd_timedwait);
    struct timespec moved = for_kernel(*deadline);
    return real(condition, mutex, &moved);
}

int pthread_cond_timedwait(
    pthread_cond_t *condition, pthread_mutex_t *mutex, const struct timespec *deadline
) {
    FIND_REAL(pthread_cond_timedwait);
    struct timespec moved = for_kernel(*deadline);
    return real(condition, mutex, &moved);
}

int sem_timedwait(sem_t *semaphore, const struct timespec *deadline) {
    FIND_REAL(sem_timedwait);
    struct timespec moved = for_kernel(*deadline);
    return real(semaphore, &moved);
}
