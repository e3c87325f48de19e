package tollkeeper;

import java.time.Duration;
import java.util.Collections;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;

/**
 * A server's decision about a request. If your policy has concurrency limits or you make
 * reservations, close the decision when the request ends.
 */
public final class Decision implements AutoCloseable {
  /** The name of the request or exchange attribute in which the filters store the decision. */
  public static final String ATTRIBUTE = "tollkeeper.decision";

  private final Responses.Verdict verdict;
  private final Permit permit;
  private final Reservation reservation;

  Decision(Cluster cluster, Responses.Verdict verdict) {
    this.verdict = verdict;
    permit = summary().has(Protocol.PERMIT) ? new Permit(cluster, verdict.lease()) : null;
    reservation =
        summary().has(Protocol.RESERVATION) ? new Reservation(cluster, verdict.lease()) : null;
  }

  /** Returns a builder for unit tests. Unless changed, its decision allows the request. */
  public static Builder builder() {
    return new Builder();
  }

  /** Returns whether the request may proceed. */
  public boolean allowed() {
    return summary().allowed();
  }

  /** Returns whether the server allowed the request without an exact decision. */
  public boolean failedOpen() {
    return summary().has(Protocol.FAILED_OPEN);
  }

  /** Returns whether a node allowed or denied the request by local fallback. */
  public boolean local() {
    return summary().isLocal();
  }

  /** Returns the name of the limit that determined the decision. */
  public Optional<String> binding() {
    return Optional.ofNullable(summary().binding());
  }

  /** Returns how long to wait before retrying a denied request, or zero if that is unknown. */
  public Duration retryAfter() {
    return allowed() ? Duration.ZERO : summary().retry();
  }

  /** Returns whether the request would still be denied after any amount of waiting. */
  public boolean never() {
    return summary().never();
  }

  /** Returns how long to wait before starting an allowed request; see {@link Request#canWait}. */
  public Duration delay() {
    return allowed() ? summary().retry() : Duration.ZERO;
  }

  /** Returns the applicable limits, keyed by {@code NAME} or {@code NAME.WINDOW}. */
  public Map<String, LimitState> limits() {
    return verdict.limits();
  }

  /** Returns the account to which the policy attributes the request. */
  public Optional<String> account() {
    return Optional.of(verdict.account()).filter(name -> !name.isEmpty());
  }

  /** Returns the tier that selected the quotas. */
  public Optional<String> tier() {
    return Optional.of(verdict.tier()).filter(name -> !name.isEmpty());
  }

  /** Returns the policy's response to a denial. For an allowed request, send only the headers. */
  public Reply reply() {
    return verdict.reply();
  }

  /** Returns the permit, if the check acquired units of a concurrency limit. */
  public Optional<Permit> permit() {
    return Optional.ofNullable(permit);
  }

  /** Returns the reservation. An allowed request has none if no limit applies, or in an outage. */
  public Optional<Reservation> reservation() {
    return Optional.ofNullable(reservation);
  }

  /** Releases the permit, or cancels the reservation unless it was settled. Does not block. */
  @Override
  public void close() {
    permit().ifPresent(Permit::close);
    reservation().ifPresent(Reservation::close);
  }

  @Override
  public String toString() {
    return "Decision[allowed=" + allowed() + ", limits=" + limits() + "]";
  }

  Responses.Summary summary() {
    return verdict.summary();
  }

  /** Returns the id of the permit or reservation, or null. */
  String leaseId() {
    return verdict.lease() == null ? null : verdict.lease().id();
  }

  /** A builder for decisions in unit tests. These decisions have no permit or reservation. */
  public static final class Builder {
    private final Map<String, LimitState> limits = new LinkedHashMap<>();
    private boolean allowed = true;
    private boolean never;
    private int flags;
    private String binding;
    private Duration wait = Duration.ZERO;
    private String account = "";
    private String tier = "";
    private Reply reply;

    private Builder() {}

    /** Denies the request, in the name of a limit. */
    public Builder deny(String limit, Duration retryAfter) {
      allowed = false;
      never = false;
      binding = Objects.requireNonNull(limit, "limit");
      wait = Objects.requireNonNull(retryAfter, "retryAfter");
      return this;
    }

    /** Denies a request whose cost can never fit the limit. */
    public Builder denyForever(String limit) {
      deny(limit, Duration.ZERO);
      never = true;
      return this;
    }

    /** Allows the request after a delay. */
    public Builder delay(Duration delay) {
      allowed = true;
      never = false;
      wait = Objects.requireNonNull(delay, "delay");
      return this;
    }

    /** Marks the decision as not exact. */
    public Builder failedOpen() {
      flags |= Protocol.FAILED_OPEN;
      return this;
    }

    /** Adds the state of a limit. The first limit is the binding one, unless another denies. */
    public Builder limit(String name, LimitState state) {
      limits.put(Objects.requireNonNull(name, "name"), Objects.requireNonNull(state, "state"));
      binding = Objects.requireNonNullElse(binding, name);
      return this;
    }

    /** Sets the account. */
    public Builder account(String account) {
      this.account = Objects.requireNonNull(account, "account");
      return this;
    }

    /** Sets the tier. */
    public Builder tier(String tier) {
      this.tier = Objects.requireNonNull(tier, "tier");
      return this;
    }

    /** Sets the policy's response. The default is an empty response with status 200 or 429. */
    public Builder reply(Reply reply) {
      this.reply = Objects.requireNonNull(reply, "reply");
      return this;
    }

    /** Returns the decision. */
    public Decision build() {
      return new Decision(
          null,
          new Responses.Verdict(
              new Responses.Summary(flags, allowed, never, binding, 0, 0, 0, 0, wait),
              Collections.unmodifiableMap(new LinkedHashMap<>(limits)),
              reply != null ? reply : new Reply(allowed ? 200 : 429, List.of(), new byte[0]),
              null,
              account,
              tier));
    }
  }
}
