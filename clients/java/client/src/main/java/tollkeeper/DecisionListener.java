package tollkeeper;

import java.time.Duration;

/** An observer of checks and reservations, for metrics. Peeks are not observed. */
@FunctionalInterface
public interface DecisionListener {
  /** The outcome of a check or reservation. */
  enum Outcome {
    /** An exact decision allowed the request. */
    ALLOWED,
    /** A server denied the request. */
    DENIED,
    /** A server allowed the request without an exact decision, for example by local fallback. */
    FAILED_OPEN,
    /** No decision arrived. */
    UNAVAILABLE,
    /** An attribute or a cost was missing or invalid. */
    INVALID_REQUEST,
    /** The client's configuration was rejected. */
    MISCONFIGURED
  }

  /**
   * Records one outcome. This method runs on the client's I/O thread, and must not block.
   *
   * @param api the API's name, or {@code inline} for a {@link Bucket}
   * @param outcome the outcome
   * @param elapsed the duration of the call, including retries, but not a wait for a permit
   */
  void onDecision(String api, Outcome outcome, Duration elapsed);
}
