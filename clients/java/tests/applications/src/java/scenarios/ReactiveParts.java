package scenarios;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.time.Duration;
import java.util.Map;
import java.util.Optional;
import java.util.function.UnaryOperator;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.core.io.buffer.DataBufferUtils;
import org.springframework.http.HttpCookie;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestBody;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.server.ServerWebExchange;
import reactor.core.publisher.Flux;
import reactor.core.publisher.Mono;
import reactor.core.scheduler.Schedulers;
import tollkeeper.Decision;
import tollkeeper.Reply;
import tollkeeper.TollkeeperClient;
import tollkeeper.spring.ReactiveCallbacks;

/** The beans and handlers that the applications for WebFlux and the gateway share. */
@Configuration(proxyBeanMethods = false)
@RestController
class ReactiveParts {
  private static final String BODY = "scenarios.body";
  private static final Duration TICK = Duration.ofMillis(50);

  private final TollkeeperClient client;

  ReactiveParts(TollkeeperClient client) {
    this.client = client.forApi(Common.api());
  }

  @Bean
  ReactiveCallbacks callbacks() {
    return new ReactiveCallbacks() {
      @Override
      public Mono<Map<String, String>> attributes(ServerWebExchange exchange) {
        return Common.readsBody()
            ? body(exchange).map(Common::attributes)
            : Mono.just(Common.attributes(header(exchange, "X-Attributes")));
      }

      @Override
      public Mono<Map<String, Long>> costs(ServerWebExchange exchange) {
        return Mono.just(Common.costs(header(exchange, "X-Costs")));
      }

      @Override
      public Optional<Reply> onDenied(ServerWebExchange exchange, Decision decision) {
        return Common.captcha(header(exchange, "X-Captcha"), decision);
      }

      @Override
      public boolean isExempt(ServerWebExchange exchange) {
        return exchange.getRequest().getPath().value().startsWith("/-/");
      }
    };
  }

  @PostMapping("/-/call")
  Mono<String> call(@RequestBody String body) {
    return Mono.fromCallable(() -> Common.call(client, body))
        .subscribeOn(Schedulers.boundedElastic());
  }

  static Mono<String> show(ServerWebExchange exchange) {
    HttpCookie sid = exchange.getRequest().getCookies().getFirst("sid");
    return body(exchange)
        .map(
            body ->
                Common.show(
                    exchange.getAttribute(Decision.ATTRIBUTE),
                    sid == null ? null : sid.getValue(),
                    header(exchange, "Authorization"),
                    body));
  }

  /** Returns the response's body, whose first element follows the status and the headers. */
  static Flux<String> text(UnaryOperator<String> headers) {
    long ticks = Common.millis(headers.apply("X-Stream-Ms")).dividedBy(TICK);
    return Flux.range(0, (int) ticks)
        .concatMap(tick -> Mono.delay(TICK).thenReturn("."))
        .concatWithValues("ok");
  }

  static Mono<?> hold(UnaryOperator<String> headers) {
    if (headers.apply("X-Announce") != null) {
      System.out.println("serving " + headers.apply("X-Announce") + ".");
    }
    Duration hold = Common.millis(headers.apply("X-Hold-Ms"));
    return hold.isZero() ? Mono.empty() : Mono.delay(hold);
  }

  static String header(ServerWebExchange exchange, String name) {
    return exchange.getRequest().getHeaders().getFirst(name);
  }

  /** Buffers the body, which the attributes callback and the handler both read. */
  private static Mono<String> body(ServerWebExchange exchange) {
    String buffered = exchange.getAttribute(BODY);
    if (buffered != null) {
      return Mono.just(buffered);
    }
    return DataBufferUtils.join(exchange.getRequest().getBody())
        .map(
            buffer -> {
              String text = buffer.toString(UTF_8);
              DataBufferUtils.release(buffer);
              return text;
            })
        .defaultIfEmpty("")
        .doOnNext(text -> exchange.getAttributes().put(BODY, text));
  }
}
