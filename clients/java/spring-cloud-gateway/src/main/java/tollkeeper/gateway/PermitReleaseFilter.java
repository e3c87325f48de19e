package tollkeeper.gateway;

import java.util.concurrent.CompletableFuture;
import org.springframework.cloud.gateway.filter.GatewayFilterChain;
import org.springframework.cloud.gateway.filter.GlobalFilter;
import org.springframework.cloud.gateway.support.ServerWebExchangeUtils;
import org.springframework.core.Ordered;
import org.springframework.web.server.ServerWebExchange;
import reactor.core.publisher.Mono;
import reactor.core.publisher.SignalType;
import reactor.netty.Connection;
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

  /**
   * Closes the upstream connection if the caller leaves. The gateway does that only for a response
   * that has already arrived, but the limiter waits for a later one in order to report its status.
   */
  static void closeUpstreamIfCancelled(ServerWebExchange exchange) {
    CompletableFuture<SignalType> ended = exchange.getAttribute(ATTRIBUTE);
    Connection upstream = exchange.getAttribute(ServerWebExchangeUtils.CLIENT_RESPONSE_CONN_ATTR);
    if (ended != null && upstream != null) {
      ended.thenAccept(
          signal -> {
            if (signal == SignalType.CANCEL) {
              upstream.dispose();
            }
          });
    }
  }

  @Override
  public Mono<Void> filter(ServerWebExchange exchange, GatewayFilterChain chain) {
    CompletableFuture<SignalType> ended = new CompletableFuture<>();
    // A request that is forwarded to another route reaches this filter again.
    if (exchange.getAttributes().putIfAbsent(ATTRIBUTE, ended) != null) {
      return chain.filter(exchange);
    }
    return chain.filter(exchange).doFinally(ended::complete);
  }

  @Override
  public int getOrder() {
    return Ordered.HIGHEST_PRECEDENCE;
  }
}
