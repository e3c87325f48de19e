package tollkeeper;

import java.time.Duration;
import java.util.HashMap;
import java.util.Map;
import java.util.Objects;

/**
 * The options for making or extending a {@link Reservation}.
 *
 * @param atLeast the minimum acceptable grant per meter, if the whole cost does not fit
 * @param lease the time allowed for settling, from 1 ms to 12 hours. Zero means 10 minutes for a
 *     new reservation, and the original lease for an extension
 */
public record ReserveOptions(Map<String, Long> atLeast, Duration lease) {
  /** All or nothing, with the default lease. */
  public static final ReserveOptions DEFAULT = new ReserveOptions(Map.of(), Duration.ZERO);

  /** Copies the map. */
  public ReserveOptions {
    atLeast = Map.copyOf(atLeast);
    Objects.requireNonNull(lease, "lease");
  }

  /** Returns a copy that accepts a partial grant of at least this many units on the meter. */
  public ReserveOptions withAtLeast(String meter, long units) {
    Map<String, Long> changed = new HashMap<>(atLeast);
    changed.put(meter, units);
    return new ReserveOptions(changed, lease);
  }

  /** Returns a copy with this lease. */
  public ReserveOptions withLease(Duration lease) {
    return new ReserveOptions(atLeast, lease);
  }
}
