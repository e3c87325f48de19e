package tollkeeper;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.time.Duration;
import java.time.Instant;
import java.util.Objects;

/** A charge or a refund after a request, for {@link TollkeeperClient#adjust}. */
public final class Adjustment {
  final long units;
  final String limit;
  final boolean only;
  final long chargedClusterNanos;
  final long chargedWallNanos;
  final String requestId;

  private Adjustment(Builder builder) {
    units = builder.units;
    limit = builder.limit;
    only = builder.only;
    chargedClusterNanos = builder.chargedClusterNanos;
    chargedWallNanos = builder.chargedWallNanos;
    requestId = builder.requestId;
  }

  /** Starts an adjustment that charges from 0 to 2^53 units. */
  public static Builder charge(long units) {
    return new Builder(requireInRange(units));
  }

  /** Starts an adjustment that refunds units of the request that got this decision. */
  public static Builder refund(long units, Decision charged) {
    Builder builder = refund(units);
    builder.chargedClusterNanos = charged.summary().clusterNanos();
    return builder;
  }

  /** Starts an adjustment that refunds units that were charged at this time. */
  public static Builder refund(long units, Instant chargedAt) {
    if (!chargedAt.isAfter(Instant.EPOCH)
        || chargedAt.isAfter(Instant.EPOCH.plusNanos(Long.MAX_VALUE))) {
      throw new IllegalArgumentException("no charge can have the time " + chargedAt);
    }
    Builder builder = refund(units);
    builder.chargedWallNanos = Duration.between(Instant.EPOCH, chargedAt).toNanos();
    return builder;
  }

  /**
   * Starts an adjustment that refunds units as if they had been charged just now, which is right
   * for a level. On other limits, units that time has already replenished are refunded again.
   */
  public static Builder refund(long units) {
    return new Builder(-requireInRange(units));
  }

  boolean hasRequestId() {
    return !requestId.isEmpty();
  }

  private static long requireInRange(long units) {
    if (units < 0 || units > Protocol.COST_MAX) {
      throw new IllegalArgumentException("the units must be between 0 and 2^53, but are " + units);
    }
    return units;
  }

  /** A builder for {@link Adjustment}. By default, all applicable limits are adjusted. */
  public static final class Builder {
    private final long units;
    private String limit;
    private boolean only;
    private long chargedClusterNanos;
    private long chargedWallNanos;
    private String requestId = "";

    private Builder(long units) {
      this.units = units;
    }

    /**
     * Selects one limit, as {@code NAME} or {@code NAME.WINDOW}, together with the limits that
     * follow it in a split (spillover) chain.
     */
    public Builder limit(String name) {
      limit = Objects.requireNonNull(name, "name");
      only = false;
      return this;
    }

    /** Selects one limit, without the rest of its split chain. */
    public Builder onlyLimit(String name) {
      limit(name);
      only = true;
      return this;
    }

    /** Sets an idempotency key of 1 to 255 bytes, which makes a retry after a failure safe. */
    public Builder requestId(String id) {
      int length = id.getBytes(UTF_8).length;
      if (length == 0 || length > Protocol.REQUEST_ID_BYTES_MAX) {
        throw new IllegalArgumentException(
            "a request id must have 1 to 255 bytes, but has " + length);
      }
      requestId = id;
      return this;
    }

    /** Returns the adjustment. */
    public Adjustment build() {
      return new Adjustment(this);
    }
  }
}
