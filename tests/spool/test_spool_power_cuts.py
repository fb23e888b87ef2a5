"""What a spool keeps when a power cut discards everything that was not synced."""

import pytest
from broker_harness.persistent_topics import asynchronous, consume, numbers, persistent
from discovered import until
from loopback import free_members
from polling import DEADLINE_S
from spool_harness.disk import volatile_disk
from spool_harness.store import Model, load, opened, payloads_in, restore, write_version_1

from orderwire import Participant
from orderwire.messaging import participant as opening
from orderwire.records.durability import SPOOL_SYNC_MS_MAX
from orderwire.spool import searches, segment
from orderwire.spool.backlog import Backlog
from orderwire.spool.status.journal import StatusJournal


@pytest.fixture
def disk(tmp_path):
    with volatile_disk(tmp_path / "disk") as tracked:
        yield tracked


@pytest.fixture
def spool(tmp_path):
    """Its parent does not exist yet either."""
    return tmp_path / "disk" / "state" / "spool"


@pytest.fixture
def rebooted(tmp_path):
    """Where a test restores the files that a power cut has left."""
    return tmp_path / "rebooted"


@pytest.fixture
def offline(disk, spool, monkeypatch):
    """Return a function that makes a participant whose log is unreachable."""
    monkeypatch.setattr(opening, "FIRST_ATTEMPT_S", 0.01)
    brokers = free_members("log")["log"]
    return lambda **options: Participant("ana", brokers=brokers, spool=spool, **options)


def recover(image, directory):
    """Return the samples that the next process uploads. It must have no loss to report."""
    restore(directory, image)
    with opened(directory) as store:
        samples = load(store, {each.state.id: each.state.acknowledged for each in store.found})
    assert not store.unreadable
    assert len(samples) == sum(each.last - each.state.acknowledged for each in store.found)
    return samples


def commits(model):
    """Yield updates that fill, remove and merge segments. Stream 1 is never acknowledged."""
    for _ in range(16):
        model.acknowledge(2, max(0, model.written[2] - 1))
        yield [model.update(1, 50), model.update(2, 40_000)]


def test_a_commit_is_durable_when_it_returns(disk, spool, rebooted):
    model = Model(seed=1)
    with opened(spool) as store:
        for updates in commits(model):
            store.save(updates)
            assert recover(disk.synced_image(spool), rebooted) == model.waiting
        assert list(spool.glob("*-[1-9].db")), "no segments were merged"


def test_a_power_cut_during_a_commit_keeps_the_earlier_samples(disk, spool, rebooted):
    model, images, committed = Model(seed=1), [], set()
    with opened(spool) as store:
        disk.before_sync = lambda: images.extend(disk.possible_images(spool))
        for updates in commits(model):
            store.save(updates)
            required = {key: model.waiting[key] for key in committed & model.waiting.keys()}
            assert images
            while images:
                assert recover(images.pop(), rebooted).items() >= required.items()
            committed = set(model.waiting)


def test_uploaded_samples_do_not_return_after_their_segments_were_removed(disk, spool, rebooted):
    model = Model(seed=1)
    with opened(spool) as store:
        store.save([model.update(1, 100)])
    with opened(spool) as store:
        store.save([model.acknowledge(1, 1)])
        assert recover(disk.synced_image(spool), rebooted) == {}


@pytest.mark.parametrize("synced_by", ["interval", "closing"])
def test_the_index_survives_to_count_the_samples_of_a_lost_segment(
    disk, spool, rebooted, monkeypatch, synced_by
):
    monkeypatch.setattr(segment, "INDEX_SYNC_S", 0 if synced_by == "interval" else 3_600)
    with opened(spool) as store:
        store.save([Model(seed=1).update(1, 100, 100, 100)])
        store.save([])
        images = {"interval": disk.synced_image(spool)}
    images["closing"] = disk.synced_image(spool)
    restore(rebooted, images[synced_by] | {"spool.db": b""})
    with opened(rebooted) as store:
        assert [each.last for each in store.found] == [3]


def test_the_cluster_id_is_replaced_atomically_and_durably(disk, spool, rebooted):
    def cluster_in(image):
        restore(rebooted, image)
        with opened(rebooted) as store:
            return store.cluster()

    interrupted = []
    with opened(spool) as store:
        store.bind("old")
        disk.before_sync = lambda: interrupted.extend(disk.possible_images(spool))
        store.bind("new")
        assert cluster_in(disk.synced_image(spool)) == "new"
    assert set(map(cluster_in, interrupted)) == {"old", "new"}


@pytest.mark.parametrize("log", ["intact", "corrupt"])
def test_a_power_cut_while_opening_format_1_keeps_its_samples(disk, spool, rebooted, log):
    """Opening renames the database and its write-ahead log, and rewrites a corrupt log."""
    model = Model(seed=1, streams=1)
    files = write_version_1(rebooted, model)
    if log == "corrupt":
        payload = model.waiting[1, 20][0].envelope.data
        files["spool.db-wal"] = files["spool.db-wal"].replace(payload, bytes(len(payload)))
        del model.waiting[1, 20]
    spool.parent.mkdir()
    restore(spool, files)
    disk.sync_all()
    images = []
    disk.before_sync = lambda: images.extend(disk.possible_images(spool))
    with opened(spool):
        assert "spool.db" not in disk.synced_image(spool)  # the next segment takes this name
        images += disk.possible_images(spool)
    expected = [kept.envelope.data for kept, _ in model.waiting.values()]
    for image in images:
        assert payloads_in(image, rebooted) == expected


@asynchronous
async def test_samples_are_durable_when_flush_spool_returns(offline, disk, spool, rebooted):
    async with offline(spool_sync_ms=SPOOL_SYNC_MS_MAX) as ana:
        writer = ana.writer(persistent("t"))
        for count, payload in enumerate(numbers(3), 1):
            writer.write(payload)
            await ana.flush_spool(DEADLINE_S)
            assert payloads_in(disk.synced_image(spool), rebooted) == numbers(count)


@asynchronous
async def test_samples_become_durable_without_a_flush(offline, disk, spool, rebooted):
    async with offline() as ana:
        writer = ana.writer(persistent("t"))
        for count, payload in enumerate(numbers(2), 1):
            writer.write(payload)
            await until(lambda n=count: len(payloads_in(disk.synced_image(spool), rebooted)) == n)
        assert payloads_in(disk.synced_image(spool), rebooted) == numbers(2)


@asynchronous
async def test_closing_makes_the_samples_and_the_status_durable(offline, disk, spool, rebooted):
    async with offline(spool_sync_ms=SPOOL_SYNC_MS_MAX) as ana:
        writer = ana.writer(persistent("t"))
        writer.write(b"flushed")
        await ana.flush_spool(DEADLINE_S)
        await until(lambda: ana.spool.problems)  # closing then does not wait for the log
        writer.write(b"last")
    assert payloads_in(disk.synced_image(spool), rebooted) == [b"flushed", b"last"]
    assert [run.heartbeat.state for run in StatusJournal(rebooted).open()] == ["stopped"]


@asynchronous
async def test_a_power_cut_during_the_first_upload_repeats_no_sample(
    offline, disk, spool, rebooted, orderwire_broker, name, monkeypatch
):
    """The offset from which the next process searches the log must be durable before the upload."""
    monkeypatch.setattr(searches, "IN_FLIGHT_S", 0.01)
    monkeypatch.setattr(searches, "RECENT_RECORDS", 0)  # as if many other records had followed
    async with offline() as ana:
        ana.writer(persistent(name)).write_many(numbers(3))
    images, start = [], Backlog.start

    def start_upload(backlog, *arguments):
        images.append(disk.synced_image(spool))
        start(backlog, *arguments)

    monkeypatch.setattr(Backlog, "start", start_upload)
    async with Participant("ana", brokers=orderwire_broker, spool=spool) as ana:
        await ana.flush(DEADLINE_S)
    restore(rebooted, images[0])
    async with Participant("ana", brokers=orderwire_broker, spool=rebooted) as ana:
        await ana.flush(DEADLINE_S)
    assert [record.value() for record in consume(orderwire_broker, name)] == numbers(3)
