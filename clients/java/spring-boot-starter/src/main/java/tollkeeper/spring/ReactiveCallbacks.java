package tollkeeper.spring;

import java.util.Map;
import java.util.Optional;
import org.springframework.web.server.ServerWebExchange;
import reactor.core.publisher.Mono;
import tollkeeper.Decision;
import tollkeeper.Reply;

/**
 * The application's callbacks for WebFlux and Spring Cloud Gateway. The callbacks must not block.
 * If one fails, the framework handles the error, and the application is not called.
 */
@FunctionalInterface
public interface ReactiveCallbacks {
  /** The callbacks that add nothing to the built-in attributes. */
  ReactiveCallbacks NONE = exchange -> Mono.empty();

  /**
   * Returns a request's attributes, which override {@code method}, {@code path} and {@code ip}.
   * Null values are not sent, and an empty result means no attributes.
   */
  Mono<Map<String, String>> attributes(ServerWebExchange exchange);

  /**
   * Returns a request's costs. An omitted meter costs 0, except {@code requests}, which costs 1.
   */
  default Mono<Map<String, Long>> costs(ServerWebExchange exchange) {
    return Mono.empty();
  }

  /** Returns a response that replaces the policy's response to a denial. */
  default Optional<Reply> onDenied(ServerWebExchange exchange, Decision decision) {
    return Optional.empty();
  }

  /** Returns whether a request, such as a health check, bypasses the filter. */
  default boolean isExempt(ServerWebExchange exchange) {
    return false;
  }
}
