package tollkeeper.servlet;

import jakarta.servlet.http.HttpServletRequest;
import java.util.Map;
import java.util.Optional;
import tollkeeper.Decision;
import tollkeeper.Reply;

/**
 * The application's callbacks for {@link TollkeeperFilter}. If a callback throws, the container
 * handles the exception, and the application is not called.
 */
@FunctionalInterface
public interface ServletCallbacks {
  /**
   * Returns a request's attributes, which override {@code method}, {@code path} and {@code ip}.
   * Null values are not sent.
   */
  Map<String, String> attributes(HttpServletRequest request);

  /**
   * Returns a request's costs. An omitted meter costs 0, except {@code requests}, which costs 1.
   */
  default Map<String, Long> costs(HttpServletRequest request) {
    return Map.of();
  }

  /** Returns a response that replaces the policy's response to a denial. */
  default Optional<Reply> onDenied(HttpServletRequest request, Decision decision) {
    return Optional.empty();
  }

  /** Returns whether a request, such as a health check, bypasses the filter. */
  default boolean isExempt(HttpServletRequest request) {
    return false;
  }
}
