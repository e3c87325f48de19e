package scenarios;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.function.Supplier;
import java.util.function.UnaryOperator;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.cloud.gateway.filter.GatewayFilter;
import org.springframework.cloud.gateway.filter.factory.AbstractGatewayFilterFactory;
import org.springframework.cloud.gateway.filter.ratelimit.KeyResolver;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.annotation.Import;
import org.springframework.http.server.reactive.ServerHttpResponse;
import reactor.core.publisher.Mono;
import reactor.netty.http.server.HttpServer;
import reactor.netty.http.server.HttpServerRequest;
import reactor.netty.http.server.HttpServerResponse;

/** The application for Spring Cloud Gateway, which proxies to a server in the same process. */
@Configuration(proxyBeanMethods = false)
@EnableAutoConfiguration
@Import(ReactiveParts.class)
public class GatewayApplication {
  private static final String PREFIX = "spring.cloud.gateway.server.webflux.";

  /** Starts the upstream server and the gateway. */
  public static void main(String[] arguments) {
    int port =
        HttpServer.create()
            .host("127.0.0.1")
            .port(0)
            .httpRequestDecoder(spec -> spec.maxHeaderSize(65536).maxInitialLineLength(65536))
            .handle(GatewayApplication::respond)
            .bindNow()
            .port();
    String limit = "filters[0]=Tollkeeper=" + Common.api();
    String again = Common.mountsTwice() ? "Tollkeeper=" + Common.api() : "PreserveHostHeader";
    Map<String, Object> properties = new HashMap<>();
    List<List<String>> routes =
        List.of(
            List.of("predicates[0]=Path=/show/{name}/all", limit, "filters[1]=Show"),
            redisRoute("/redis/a", "burstCapacity=7200", "requestedTokens=3600"),
            redisRoute("/redis/b", "burstCapacity=7200", "requestedTokens=3600"),
            redisRoute("/redis/closed", "burstCapacity=0", "requestedTokens=1"),
            List.of(
                "predicates[0]=Path=/resolved/**",
                "filters[0]=StripPrefix=1",
                "filters[1].name=Tollkeeper",
                "filters[1].args.api=" + Common.api(),
                "filters[1].args.key-resolver=#{@userResolver}",
                "filters[1].args.key-attribute=user"),
            List.of(
                "predicates[0]=Header=X-Retry",
                "filters[0].name=Retry",
                "filters[0].args.statuses=TOO_MANY_REQUESTS",
                "filters[1]=Tollkeeper=" + Common.api()),
            List.of("predicates[0]=Path=/**", limit, "filters[1]=" + again));
    for (int i = 0; i < routes.size(); i++) {
      String route = PREFIX + "routes[" + i + "].";
      properties.put(route + "id", "route" + i);
      properties.put(route + "uri", "http://127.0.0.1:" + port);
      for (String setting : routes.get(i)) {
        properties.put(route + setting.split("=", 2)[0], setting.split("=", 2)[1]);
      }
    }
    properties.put(PREFIX + "redis-rate-limiter.requested-tokens-header", "X-Cost");
    // Each upstream connection takes two file descriptors of this process.
    properties.put(PREFIX + "httpclient.pool.type", "fixed");
    properties.put(PREFIX + "httpclient.pool.max-connections", 200);
    Common.start(GatewayApplication.class, properties);
  }

  /** Returns a route as it would be written for RedisRateLimiter. */
  private static List<String> redisRoute(String path, String burst, String cost) {
    return List.of(
        "predicates[0]=Path=" + path,
        "filters[0].name=RequestRateLimiter",
        "filters[0].args.key-resolver=#{@userResolver}",
        "filters[0].args.redis-rate-limiter.replenishRate=1",
        "filters[0].args.redis-rate-limiter." + burst,
        "filters[0].args.redis-rate-limiter." + cost);
  }

  private static Mono<Void> respond(HttpServerRequest request, HttpServerResponse response) {
    UnaryOperator<String> headers = request.requestHeaders()::get;
    String name = headers.apply("X-Announce");
    if (name != null) {
      request.withConnection(
          connection -> connection.onDispose(() -> System.out.println("closed " + name + ".")));
    }
    Supplier<Mono<Void>> write =
        () -> {
          if (headers.apply("X-Fail") != null) {
            return response.status(500).send();
          }
          return response
              .status(Common.status(headers.apply("X-Status")))
              .header("X-App", "1")
              .sendString(ReactiveParts.text(headers))
              .then();
        };
    return request.receive().then(ReactiveParts.hold(headers)).then(Mono.defer(write));
  }

  @Bean
  KeyResolver userResolver() {
    return exchange -> Mono.justOrEmpty(ReactiveParts.header(exchange, "X-User"));
  }

  @Bean
  ShowGatewayFilterFactory show() {
    return new ShowGatewayFilterFactory();
  }

  /** Responds with what the gateway has read from the request. */
  static class ShowGatewayFilterFactory extends AbstractGatewayFilterFactory<Object> {
    @Override
    public GatewayFilter apply(Object config) {
      return (exchange, chain) -> {
        ServerHttpResponse response = exchange.getResponse();
        return response.writeWith(
            ReactiveParts.show(exchange)
                .map(text -> response.bufferFactory().wrap(text.getBytes(UTF_8))));
      };
    }
  }
}
