package tollkeeper.spring;

import java.util.Optional;
import tollkeeper.Admission;
import tollkeeper.Decision;
import tollkeeper.Reply;

/**
 * The denial of a call to a {@link RateLimited} method. If the exception ends a web request, the
 * caller gets the {@link #reply}, unless the application has a handler for this exception.
 */
public final class RateLimitException extends RuntimeException {
  private static final long serialVersionUID = 1;

  private final transient Decision decision;
  private final transient Reply reply;

  /** Creates the exception for a denied decision, such as that of a direct call. */
  public RateLimitException(Decision decision) {
    this("the call", decision, decision.reply());
    if (decision.allowed()) {
      throw new IllegalArgumentException("the decision allows the call");
    }
  }

  RateLimitException(String method, Admission admission) {
    this(method, admission.decision().orElse(null), admission.denial(_ -> Optional.empty()));
  }

  private RateLimitException(String call, Decision decision, Reply reply) {
    super(call + " was denied " + reason(decision, reply));
    this.decision = decision;
    this.reply = reply;
  }

  /**
   * Returns the decision. There is none if the client failed closed, or if the server rejected the
   * attributes or the configuration. The log then has the reason.
   */
  public Optional<Decision> decision() {
    return Optional.ofNullable(decision);
  }

  /** Returns the response for a web request. */
  public Reply reply() {
    return reply;
  }

  private static String reason(Decision decision, Reply reply) {
    return decision == null
        ? "without a decision (status " + reply.status() + "); the log has the reason"
        : "by " + decision.binding().map(name -> "the limit " + name).orElse("a rule");
  }
}
