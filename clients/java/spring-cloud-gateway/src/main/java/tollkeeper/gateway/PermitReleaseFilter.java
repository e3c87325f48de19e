package tollkeeper.gateway;

import java.util.concurrent.CompletableFuture;
import org.springframework.cloud.gateway.filter.GatewayFilterChain;
import org.springframework.cloud.gateway.filter.GlobalFilter;
import org.springframework.core.Ordered;
import org.springframework.web.server.ServerWebExchange;
import reactor.core.publisher.Mono;
import tollkeeper.Admission;

/**
 * Releases permits when the response has ended. A route filter cannot do that, because the gateway
 * writes the upstream server's body only after all route filters have completed.
 */
final class PermitReleaseFilter implements GlobalFilter, Ordered {
  private static final String ATTRIBUTE = "tollkeeper.responseEnded";

  /** Closes the admission when the response has ended. */
  static void closeAtEnd(ServerWebExchange exchange, Admission admission) {
    CompletableFuture<?> ended = exchange.getAttribute(ATTRIBUTE);
    if (ended == null) {
      admission.close();
    } else {
      ended.thenRun(admission::close);
    }
  }

  @Override
  public Mono<Void> filter(ServerWebExchange exchange, GatewayFilterChain chain) {
    CompletableFuture<Void> ended = new CompletableFuture<>();
    // A request that is forwarded to another route reaches this filter again.
    if (exchange.getAttributes().putIfAbsent(ATTRIBUTE, ended) != null) {
      return chain.filter(exchange);
    }
    return chain.filter(exchange).doFinally(signal -> ended.complete(null));
  }

  @Override
  public int getOrder() {
    return Ordered.HIGHEST_PRECEDENCE;
  }
}
