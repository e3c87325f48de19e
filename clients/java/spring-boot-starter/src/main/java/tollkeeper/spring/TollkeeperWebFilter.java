package tollkeeper.spring;

import org.springframework.core.Ordered;
import org.springframework.web.server.ServerWebExchange;
import org.springframework.web.server.WebFilter;
import org.springframework.web.server.WebFilterChain;
import reactor.core.publisher.Mono;
import tollkeeper.Admission;
import tollkeeper.Decision;

/**
 * A WebFlux filter that enforces a Tollkeeper policy. Handlers find the decision in the exchange
 * attribute {@link Decision#ATTRIBUTE}.
 */
public final class TollkeeperWebFilter implements WebFilter, Ordered {
  private final ReactiveLimiter limiter;
  private final int order;
  private final ReactiveCors cors;

  /** Creates a filter with this order among the application's filters. */
  public TollkeeperWebFilter(ReactiveLimiter limiter, int order) {
    this(limiter, order, null);
  }

  TollkeeperWebFilter(ReactiveLimiter limiter, int order, ReactiveCors cors) {
    this.limiter = limiter;
    this.order = order;
    this.cors = cors;
  }

  @Override
  public Mono<Void> filter(ServerWebExchange exchange, WebFilterChain chain) {
    WebFilterChain next = cors == null ? chain : cors.addHeadersUnlessCalled(exchange, chain);
    return limiter.limit(exchange, () -> next.filter(exchange), Admission::close);
  }

  @Override
  public int getOrder() {
    return order;
  }
}
