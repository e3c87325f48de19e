package tollkeeper.spring;

import org.springframework.beans.factory.ListableBeanFactory;
import org.springframework.web.bind.annotation.ControllerAdvice;
import org.springframework.web.bind.annotation.ExceptionHandler;
import org.springframework.web.server.ServerWebExchange;
import org.springframework.web.server.WebExceptionHandler;
import reactor.core.publisher.Mono;

/** Sends the response of a {@link RateLimitException} in WebFlux. */
@ControllerAdvice
class ReactiveDenialHandler extends DenialHandler {
  ReactiveDenialHandler(ListableBeanFactory beans) {
    super(beans);
  }

  @ExceptionHandler
  Mono<Void> handle(RateLimitException denial, ServerWebExchange exchange) {
    return send(exchange, denial);
  }

  /** Handles a denial as a {@link WebExceptionHandler}, and passes other errors on. */
  static Mono<Void> send(ServerWebExchange exchange, Throwable error) {
    RateLimitException denial = findDenial(error);
    return denial == null || exchange.getResponse().isCommitted()
        ? Mono.error(error)
        : ReactiveLimiter.send(denial.reply(), exchange.getResponse());
  }
}
