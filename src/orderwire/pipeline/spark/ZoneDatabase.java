import java.lang.reflect.Field;
import java.time.Instant;
import java.time.LocalDateTime;
import java.time.ZoneOffset;
import java.time.zone.ZoneOffsetTransition;
import java.time.zone.ZoneRules;
import java.time.zone.ZoneRulesProvider;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Map;
import java.util.NavigableMap;
import java.util.Set;
import java.util.TreeMap;

/** Provides one zone with Orderwire's rules in place of Java's own. */
public class ZoneDatabase extends ZoneRulesProvider {
    private static final long YEAR_2100_S = 4102444800L;
    private static final long YEAR_10000_S = 253402300800L;
    private String name;
    private ZoneRules rules;

    /** Take the fields of `ClockChanges`, the first two as numbers between spaces. */
    public void load(String name, String times, String offsets, long cycleStart, long cycle) {
        String[] at = times.isEmpty() ? new String[0] : times.split(" ");
        String[] by = offsets.split(" ");
        List changes = new ArrayList();
        for (long shift = 0; shift < YEAR_10000_S; shift += cycle) {
            for (int index = 0; index < at.length; index++) {
                long time = Long.parseLong(at[index]);
                if (shift > 0 && time < cycleStart) continue;
                ZoneOffset before = offset(by[index]);
                LocalDateTime local = LocalDateTime.ofEpochSecond(time + shift, 0, before);
                changes.add(ZoneOffsetTransition.of(local, before, offset(by[index + 1])));
            }
        }
        ZoneOffset first = offset(by[0]);
        this.name = name;
        rules = ZoneRules.of(first, first, new ArrayList(), changes, new ArrayList());
    }

    /** Return whether Java gives the same offsets from 1970 until 2100. */
    public boolean agrees() {
        if (!getAvailableZoneIds().contains(name)) return false;
        ZoneRules present = getRules(name, false);
        return covers(present, rules) && covers(rules, present);
    }

    /** Return false if the JVM was started without access to `java.time.zone`. */
    public boolean replace() throws Exception {
        Field providers = ZoneRulesProvider.class.getDeclaredField("ZONES");
        if (!providers.trySetAccessible()) return false;
        if (getAvailableZoneIds().contains(name)) ((Map) providers.get(null)).put(name, this);
        else registerProvider(this);
        return true;
    }

    protected Set provideZoneIds() {
        return Collections.singleton(name);
    }

    protected ZoneRules provideRules(String zone, boolean forCaching) {
        return rules;
    }

    protected NavigableMap provideVersions(String zone) {
        return new TreeMap(Collections.singletonMap("tzdata", rules));
    }

    private static boolean covers(ZoneRules one, ZoneRules other) {
        Instant time = Instant.EPOCH;
        while (one.getOffset(time).equals(other.getOffset(time))) {
            ZoneOffsetTransition next = one.nextTransition(time);
            if (next == null || next.toEpochSecond() > YEAR_2100_S) return true;
            time = next.getInstant();
        }
        return false;
    }

    private static ZoneOffset offset(String seconds) {
        return ZoneOffset.ofTotalSeconds(Integer.parseInt(seconds));
    }
}
