package tollkeeper.gateway;

import org.springframework.cloud.gateway.filter.GatewayFilterChain;
import org.springframework.cloud.gateway.filter.GlobalFilter;
import org.springframework.core.Ordered;
import org.springframework.web.server.ServerWebExchange;
import reactor.core.publisher.Mono;
import tollkeeper.spring.ResponseTracker;

/**
 * The outermost filter, which tracks the response for the route filters. A route filter sees only
 * one attempt, and completes before the gateway writes the upstream server's body.
 */
final class ResponseTrackingFilter implements GlobalFilter, Ordered {
  @Override
  public Mono<Void> filter(ServerWebExchange exchange, GatewayFilterChain chain) {
    return ResponseTracker.track(
        exchange,
        tracker -> {
          tracker.translateSuccess(() -> GrpcStatus.replacing200(exchange));
          return chain.filter(exchange);
        });
  }

  @Override
  public int getOrder() {
    return Ordered.HIGHEST_PRECEDENCE;
  }
}
