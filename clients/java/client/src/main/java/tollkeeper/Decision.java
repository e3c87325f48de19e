package tollkeeper;

import java.time.Duration;
import java.util.Map;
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
}
