package tollkeeper.gateway;

import static java.nio.charset.StandardCharsets.UTF_8;

import org.springframework.core.Ordered;
import org.springframework.http.HttpStatusCode;
import org.springframework.http.MediaType;
import org.springframework.http.server.reactive.ServerHttpResponse;
import org.springframework.web.server.ResponseStatusException;
import org.springframework.web.server.ServerWebExchange;
import org.springframework.web.server.WebExceptionHandler;
import reactor.core.publisher.Mono;

/**
 * Responds with 500 if the server rejects the configuration of {@link TollkeeperRateLimiter}. The
 * client logs the reason with a rate limit, whereas Spring Boot's handler would log a stack trace
 * for every request.
 */
final class RejectedConfigurationHandler implements WebExceptionHandler, Ordered {
  /** Spring Boot's handler has the order -1. */
  private static final int ORDER = -2;

  /** A rate limiter has no access to the response, so an error is its only way to cause a 500. */
  static final class RejectedConfigurationException extends ResponseStatusException {
    private static final long serialVersionUID = 1L;

    RejectedConfigurationException() {
      super(HttpStatusCode.valueOf(500));
    }
  }

  @Override
  public Mono<Void> handle(ServerWebExchange exchange, Throwable error) {
    ServerHttpResponse response = exchange.getResponse();
    if (!(error instanceof RejectedConfigurationException rejected) || response.isCommitted()) {
      return Mono.error(error);
    }
    byte[] body = "Internal Server Error\n".getBytes(UTF_8);
    response.setStatusCode(rejected.getStatusCode());
    response.getHeaders().setContentType(new MediaType(MediaType.TEXT_PLAIN, UTF_8));
    response.getHeaders().setContentLength(body.length);
    return response.writeWith(Mono.just(response.bufferFactory().wrap(body)));
  }

  @Override
  public int getOrder() {
    return ORDER;
  }
}
