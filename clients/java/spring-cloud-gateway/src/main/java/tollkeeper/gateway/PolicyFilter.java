package tollkeeper.gateway;

import static org.springframework.cloud.gateway.support.ServerWebExchangeUtils.CIRCUITBREAKER_EXECUTION_EXCEPTION_ATTR;
import static org.springframework.cloud.gateway.support.ServerWebExchangeUtils.GATEWAY_ROUTE_ATTR;

import org.springframework.cloud.gateway.filter.GatewayFilter;
import org.springframework.cloud.gateway.filter.GatewayFilterChain;
import org.springframework.cloud.gateway.route.Route;
import org.springframework.web.server.ServerWebExchange;
import reactor.core.publisher.Mono;
import tollkeeper.spring.ReactiveCallbacks;
import tollkeeper.spring.ReactiveLimiter;
import tollkeeper.spring.ReactiveLimiter.Check;
import tollkeeper.spring.ResponseTracker;

/**
 * The route filter {@code Tollkeeper}. A request that is retried, or forwarded to another route,
 * keeps the decision of its first check.
 */
final class PolicyFilter implements GatewayFilter {
  private static final String ATTRIBUTE = "tollkeeper.routeChecks";

  /** A check of the current request. The route and the earlier check may be null. */
  private record RouteCheck(PolicyFilter filter, Route route, Check check, RouteCheck earlier) {}

  private final String api;
  private final ReactiveCallbacks callbacks;
  private final ReactiveLimiter limiter;

  PolicyFilter(String api, ReactiveCallbacks callbacks, ReactiveLimiter limiter) {
    this.api = api;
    this.callbacks = callbacks;
    this.limiter = limiter;
  }

  @Override
  public Mono<Void> filter(ServerWebExchange exchange, GatewayFilterChain chain) {
    return ResponseTracker.track(
        exchange,
        tracker ->
            findOrStartCheck(exchange, tracker)
                .flatMap(check -> check.enforce(exchange, () -> chain.filter(exchange))));
  }

  @Override
  public String toString() {
    return "[Tollkeeper api = '" + api + "']";
  }

  private Mono<Check> findOrStartCheck(ServerWebExchange exchange, ResponseTracker tracker) {
    Route route = exchange.getAttribute(GATEWAY_ROUTE_ATTR);
    RouteCheck last = exchange.getAttribute(ATTRIBUTE);
    for (RouteCheck other = last; other != null; other = other.earlier()) {
      if (other.filter() == this
          || (other.route() != route && repeatsAfterForward(other.filter(), exchange))) {
        return Mono.just(other.check());
      }
    }
    return limiter
        .check(exchange, tracker)
        .doOnNext(
            check ->
                exchange.getAttributes().put(ATTRIBUTE, new RouteCheck(this, route, check, last)));
  }

  /**
   * Returns whether this filter would repeat the check of a filter on an earlier route. A fallback
   * only replaces a response, whereas the target of another forward may need limits of its own.
   */
  private boolean repeatsAfterForward(PolicyFilter earlier, ServerWebExchange exchange) {
    boolean isFallback = exchange.getAttribute(CIRCUITBREAKER_EXECUTION_EXCEPTION_ATTR) != null;
    return isFallback
        ? api.split("/")[0].equals(earlier.api.split("/")[0])
        : api.equals(earlier.api) && callbacks.equals(earlier.callbacks);
  }
}
