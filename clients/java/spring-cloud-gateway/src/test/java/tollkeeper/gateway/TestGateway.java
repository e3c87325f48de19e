package tollkeeper.gateway;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;

import io.github.resilience4j.circuitbreaker.CircuitBreakerConfig;
import io.github.resilience4j.timelimiter.TimeLimiterConfig;
import java.io.IOException;
import java.net.InetAddress;
import java.net.Socket;
import java.nio.file.Path;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.cloud.circuitbreaker.resilience4j.ReactiveResilience4JCircuitBreakerFactory;
import org.springframework.cloud.circuitbreaker.resilience4j.Resilience4JConfigBuilder;
import org.springframework.cloud.client.circuitbreaker.Customizer;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.core.annotation.Order;
import org.springframework.http.HttpStatusCode;
import org.springframework.web.ErrorResponse;
import org.springframework.web.reactive.function.server.RouterFunction;
import org.springframework.web.reactive.function.server.RouterFunctions;
import org.springframework.web.reactive.function.server.ServerResponse;
import org.springframework.web.server.ServerWebExchange;
import org.springframework.web.server.WebExceptionHandler;
import org.springframework.web.server.WebFilter;
import reactor.core.publisher.Mono;
import tollkeeper.Request;
import tollkeeper.TestServer;
import tollkeeper.TollkeeperClient;
import tollkeeper.gateway.TestUpstream.Peer;
import tollkeeper.spring.ReactiveCallbacks;

/** A gateway with a real server. The header X-Route selects a route, and X-Id the counters. */
final class TestGateway implements AutoCloseable {
  /** The name of the circuit breaker that times out. No other breaker does, and none opens. */
  static final String IMPATIENT = "impatient";

  private static final String PREFIX = "spring.cloud.gateway.server.webflux.";
  private static final Map<String, CompletableFuture<Void>> EVENTS = new ConcurrentHashMap<>();

  /** The limit {@code status-N} counts the reports with status N. */
  private static final String POLICY =
      """
      schema = 1
      [api.other.limit]
      other = { per = ["id"], sliding = "100/hour" }
      [api.shop]
      headers.preset = "x-ratelimit"
      class.special = "/special"
      [api.shop.limit]
      checks = { per = ["id"], sliding = "100/hour" }
      permits = { per = ["id"], concurrent = 1, lease = "10min" }
      reports = { per = ["id"], sliding = "100/hour", charge = "reported" }
      paced = { on = "/paced", per = ["id"], bucket = "1/min burst 1", delay = "1min" }
      """
          + Stream.of(101, 200, 203, 401, 404, 418, 499, 500, 502, 503, 504)
              .map(
                  """
                  status-%1$d = { per = ["id"], sliding = "100/hour", charge = { status = "%1$d" } }
                  """
                      ::formatted)
              .collect(Collectors.joining());

  private final TestServer server;
  private final Map<String, Object> properties = new HashMap<>();
  private int routes;
  private ConfigurableApplicationContext context;

  TestGateway(Path directory) throws IOException {
    server = TestServer.start(directory, POLICY);
  }

  /** Returns an event that tests, scripts and the gateway can complete and wait for. */
  static CompletableFuture<Void> event(String name) {
    return EVENTS.computeIfAbsent(name, _ -> new CompletableFuture<>());
  }

  /** Adds a route. Each filter is a name followed by its arguments, separated by spaces. */
  void route(String id, String predicate, String uri, List<String> filters) {
    String route = PREFIX + "routes[" + routes++ + "].";
    properties.put(route + "id", id);
    properties.put(route + "uri", uri);
    properties.put(route + "predicates[0]", predicate);
    for (int i = 0; i < filters.size(); i++) {
      String filter = route + "filters[" + i + "].";
      for (String word : filters.get(i).split(" ")) {
        String[] parts = word.split("=", 2);
        properties.put(
            filter + (parts.length == 1 ? "name" : "args." + parts[0]), parts[parts.length - 1]);
      }
    }
  }

  void route(String id, String uri, List<String> filters) {
    route(id, "Header=X-Route," + id, uri, filters);
  }

  void start() {
    properties.put("tollkeeper.servers", server.address());
    properties.put("tollkeeper.timeout", TestServer.PATIENCE.toSeconds() + "s");
    properties.put("server.address", "127.0.0.1");
    properties.put("server.port", 0);
    properties.put("server.http2.enabled", true);
    properties.put("server.shutdown", "immediate");
    properties.put("spring.main.banner-mode", "off");
    properties.put("spring.cloud.compatibility-verifier.enabled", false);
    properties.put(PREFIX + "redis.enabled", false);
    // The upstream servers fail on purpose.
    properties.put("logging.level.root", "off");
    properties.put("logging.level.tollkeeper", "warn");
    properties.put("logging.threshold.console", "error");
    var application = new SpringApplication(Beans.class);
    application.setDefaultProperties(properties);
    context = application.run();
  }

  <T> T bean(Class<T> type) {
    return context.getBean(type);
  }

  int port() {
    return context.getEnvironment().getRequiredProperty("local.server.port", Integer.class);
  }

  Peer connect() throws IOException {
    return new Peer(new Socket(InetAddress.getLoopbackAddress(), port()));
  }

  /** Sends a request. Each of the headers ends with a line break. */
  Peer send(String path, String route, String id, String headers) throws IOException {
    Peer caller = connect();
    caller.write(
        "GET %s HTTP/1.1\r\nHost: shop\r\nConnection: close\r\nX-Route: %s\r\nX-Id: %s\r\n%s\r\n"
            .formatted(path, route, id, headers));
    return caller;
  }

  /** Returns all bytes of a response. */
  String ask(String path, String route, String id, String headers) throws IOException {
    try (Peer caller = send(path, route, id, headers)) {
      return caller.readAll();
    }
  }

  TollkeeperClient client(String api) {
    return bean(TollkeeperClient.class).forApi(api);
  }

  static Request request(String path, String id, long cost) {
    return Request.builder().route("GET", path).attribute("id", id).cost("requests", cost).build();
  }

  /** Returns the units in use of each limit that has any. */
  Map<String, Long> used(String api, String id) {
    Map<String, Long> used = new TreeMap<>();
    client(api)
        .peek(request("/", id, 0))
        .limits()
        .forEach(
            (name, state) -> used.put(name.split("\\.")[0], state.limit() - state.remaining()));
    used.values().removeIf(units -> units == 0);
    return used;
  }

  void awaitUsed(String id, Map<String, Long> expected) {
    try {
      TestServer.until("the counts are right", () -> used("shop", id).equals(expected));
    } catch (AssertionError e) {
      assertEquals(expected, used("shop", id), id);
    }
  }

  /** Waits until a request has been checked once, reported once and released. */
  void awaitEnded(String id, int status) {
    awaitUsed(id, Map.of("checks", 1L, "reports", 1L, "status-" + status, 1L));
  }

  @Override
  public void close() {
    try (server) {
      if (context != null) {
        context.close();
      }
    }
  }

  @Configuration(proxyBeanMethods = false)
  @EnableAutoConfiguration
  static class Beans {
    @Bean
    ReactiveCallbacks callbacks() {
      return exchange -> Mono.just(Map.of("id", header(exchange, "X-Id")));
    }

    @Bean
    Customizer<ReactiveResilience4JCircuitBreakerFactory> breakers() {
      var neverOpens = CircuitBreakerConfig.custom().recordException(error -> false).build();
      var impatient = TimeLimiterConfig.custom().timeoutDuration(Duration.ofMillis(100)).build();
      var patient = TimeLimiterConfig.custom().timeoutDuration(TestServer.PATIENCE).build();
      return factory ->
          factory.configureDefault(
              name ->
                  new Resilience4JConfigBuilder(name)
                      .circuitBreakerConfig(neverOpens)
                      .timeLimiterConfig(name.equals(IMPATIENT) ? impatient : patient)
                      .build());
    }

    @Bean
    RouterFunction<ServerResponse> controller() {
      return RouterFunctions.route()
          .GET(
              "/controller",
              request ->
                  startFallback(header(request.exchange(), "X-Id"))
                      .then(ServerResponse.status(203).bodyValue("the whole fallback")))
          .GET("/local", request -> ServerResponse.ok().bodyValue("local"))
          .build();
    }

    /** Abandons the filter chain, as a filter with a timeout does. */
    @Bean
    WebFilter abandoningFilter() {
      return (exchange, chain) -> {
        String id = header(exchange, "X-Id");
        if (header(exchange, "X-Abandon") == null) {
          return chain.filter(exchange);
        }
        Mono<Void> fallback = startFallback(id).then(Mono.defer(() -> write(exchange, 418)));
        return chain
            .filter(exchange)
            .timeout(Mono.fromFuture(event(id + " arrived"), true).thenReturn(true), fallback);
      };
    }

    /** Responds without the timestamp that Spring Boot's error page has. */
    @Bean
    @Order(-3)
    WebExceptionHandler errorPage() {
      return (exchange, error) ->
          exchange.getResponse().isCommitted()
              ? Mono.error(error)
              : write(exchange, error instanceof ErrorResponse e ? e.getStatusCode().value() : 502);
    }

    private static Mono<Void> write(ServerWebExchange exchange, int status) {
      var response = exchange.getResponse();
      response.setStatusCode(HttpStatusCode.valueOf(status));
      return response.writeWith(Mono.just(response.bufferFactory().wrap("page".getBytes(UTF_8))));
    }

    private static String header(ServerWebExchange exchange, String name) {
      return exchange.getRequest().getHeaders().getFirst(name);
    }
  }

  /** Makes a slow upstream server respond, and gives that response time to reach the gateway. */
  static Mono<?> startFallback(String id) {
    return Mono.defer(
        () -> {
          event(id + " fallback").complete(null);
          return Mono.delay(Duration.ofMillis(id.contains("SLOW") ? 100 : 0));
        });
  }
}
