package tollkeeper;

import java.time.Duration;

/**
 * A token bucket whose quota is sent with each check (an inline limit), and so needs no policy.
 *
 * @param refill the units that are added per period, from 1 to 2^53
 * @param period the period, from 1 ms to 366 days
 * @param burst the capacity, from 1 to 2^53
 */
public record Bucket(long refill, Duration period, long burst) {
  /** The name of the bucket in {@link Decision#limits}. */
  public static final String LIMIT = "bucket";

  /** The maximum length of a bucket's key, in bytes of UTF-8. */
  public static final int KEY_BYTES_MAX = Protocol.INLINE_KEY_BYTES_MAX;

  /** Validates the ranges. */
  public Bucket {
    if (Math.min(refill, burst) < 1 || Math.max(refill, burst) > Protocol.COST_MAX) {
      throw new IllegalArgumentException(
          "the refill and the burst must be between 1 and 2^53, but are "
              + refill
              + " and "
              + burst);
    }
    if (period.compareTo(Protocol.DURATION_MIN) < 0 || period.compareTo(Protocol.WINDOW_MAX) > 0) {
      throw new IllegalArgumentException(
          "the period must be between 1 ms and 366 days, but is " + period);
    }
  }
}
