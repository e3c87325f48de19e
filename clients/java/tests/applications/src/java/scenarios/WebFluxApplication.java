package scenarios;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.util.Map;
import java.util.function.UnaryOperator;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.annotation.Import;
import org.springframework.http.HttpStatus;
import org.springframework.http.HttpStatusCode;
import org.springframework.http.server.reactive.ServerHttpResponse;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestMapping;
import org.springframework.web.bind.annotation.RequestMethod;
import org.springframework.web.bind.annotation.ResponseStatus;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.server.ServerWebExchange;
import org.springframework.web.server.WebFilter;
import reactor.core.publisher.Mono;
import tollkeeper.TollkeeperClient;
import tollkeeper.spring.ReactiveCallbacks;
import tollkeeper.spring.ReactiveLimiter;
import tollkeeper.spring.TollkeeperWebFilter;

/** The application for WebFlux. */
@Configuration(proxyBeanMethods = false)
@EnableAutoConfiguration
@Import(ReactiveParts.class)
@RestController
public class WebFluxApplication {
  @ResponseStatus(HttpStatus.FORBIDDEN)
  @SuppressWarnings("serial")
  private static final class Forbidden extends RuntimeException {}

  /** Starts the application. */
  public static void main(String[] arguments) {
    Common.start(WebFluxApplication.class, Map.of("tollkeeper.api", Common.api()));
  }

  @Bean
  WebFilter secondMount(TollkeeperClient client, ReactiveCallbacks callbacks) {
    return Common.mountsTwice()
        ? new TollkeeperWebFilter(new ReactiveLimiter(client, callbacks, 1), 0)
        : (exchange, chain) -> chain.filter(exchange);
  }

  @PostMapping("/show/{name}/all")
  Mono<String> show(ServerWebExchange exchange) {
    return ReactiveParts.show(exchange);
  }

  @RequestMapping(
      path = "/**",
      method = {
        RequestMethod.GET,
        RequestMethod.HEAD,
        RequestMethod.POST,
        RequestMethod.PUT,
        RequestMethod.PATCH,
        RequestMethod.DELETE,
        RequestMethod.OPTIONS
      })
  Mono<Void> respond(ServerWebExchange exchange) {
    return ReactiveParts.hold(name -> ReactiveParts.header(exchange, name))
        .then(Mono.defer(() -> write(exchange)));
  }

  private static Mono<Void> write(ServerWebExchange exchange) {
    UnaryOperator<String> headers = name -> ReactiveParts.header(exchange, name);
    if ("403".equals(headers.apply("X-Fail"))) {
      throw new Forbidden();
    }
    if (headers.apply("X-Fail") != null) {
      throw new IllegalStateException("the application fails");
    }
    ServerHttpResponse response = exchange.getResponse();
    response.setStatusCode(HttpStatusCode.valueOf(Common.status(headers.apply("X-Status"))));
    response.getHeaders().set("X-App", "1");
    return response.writeAndFlushWith(
        ReactiveParts.text(headers)
            .map(text -> Mono.just(response.bufferFactory().wrap(text.getBytes(UTF_8)))));
  }
}
