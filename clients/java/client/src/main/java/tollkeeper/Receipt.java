package tollkeeper;

import java.time.Duration;
import java.util.Map;

/**
 * The result of extending, settling or cancelling a {@link Reservation}.
 *
 * @param state the outcome
 * @param lease the time until the reservation expires, or zero if the reservation is not open
 * @param granted the totals for the meters that {@link Reservation#prolong} named
 */
public record Receipt(State state, Duration lease, Map<String, Long> granted) {
  /** The state of a reservation, in the order of the protocol's codes. */
  public enum State {
    /** All or part of the increase was granted. */
    OPEN,
    /** The increase does not fit. The totals are unchanged, but the lease has restarted. */
    DENIED,
    /** The reservation was settled or cancelled. */
    CLOSED,
    /** The lease had expired. A settlement or cancellation still took effect. */
    EXPIRED,
    /** The reservation was already closed, or the server no longer remembers it. */
    UNKNOWN
  }
}
