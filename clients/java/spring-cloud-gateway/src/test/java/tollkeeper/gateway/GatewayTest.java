package tollkeeper.gateway;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static tollkeeper.TestServer.PATIENCE;
import static tollkeeper.gateway.TestGateway.event;
import static tollkeeper.gateway.TestUpstream.head;

import java.io.IOException;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.TimeUnit;
import java.util.logging.Logger;
import java.util.stream.Stream;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.Arguments;
import org.junit.jupiter.params.provider.CsvSource;
import org.junit.jupiter.params.provider.EnumSource;
import org.junit.jupiter.params.provider.MethodSource;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.cloud.gateway.event.RefreshRoutesEvent;
import org.springframework.cloud.gateway.route.CachingRouteLocator;
import reactor.core.Disposable;
import reactor.core.publisher.Mono;
import reactor.netty.DisposableServer;
import reactor.netty.http.HttpProtocol;
import reactor.netty.http.client.HttpClient;
import reactor.netty.http.server.HttpServer;
import tollkeeper.Decision;
import tollkeeper.gateway.TestUpstream.Peer;

/** Tests the filters in one running gateway, which has a route for each case. */
class GatewayTest {
  private static final String SHOP = "Tollkeeper api=shop";
  private static final String COOKIE = "Set-Cookie: from=upstream\r\n";
  private static final String CHUNKED_GRPC =
      "Content-Type: application/grpc+proto\r\nTransfer-Encoding: chunked\r\n";
  private static final Map<String, Long> IN_FLIGHT = Map.of("checks", 1L, "permits", 1L);

  /** Each order of Tollkeeper, Retry and CircuitBreaker, by their initials. */
  private static final List<String> ORDERS =
      List.of("T", "TR", "RT", "TC", "CT", "TRC", "TCR", "RTC", "RCT", "CTR", "CRT");

  private static final Logger LOGGER = Logger.getLogger("tollkeeper");
  private static final List<String> WARNINGS = new CopyOnWriteArrayList<>();

  private static TestGateway gateway;
  private static TestUpstream upstream;
  private static DisposableServer backup;

  enum Fallback {
    NONE(""),
    CONTROLLER(" fallbackUri=forward:/controller"),
    /** A route that also has the filter, as it would with default-filters. */
    ROUTE(" fallbackUri=forward:/backup");

    final String argument;

    Fallback(String argument) {
      this.argument = argument;
    }
  }

  enum Upstream {
    SUCCEEDS,
    FAILS,
    FAILS_ONCE,
    SLOW,
    DISCONNECTS,
    DISCONNECTS_AFTER_HEADERS,
    DISCONNECTS_IN_BODY
  }

  /** A route of the table. The plain route has the same order without Tollkeeper. */
  record Chain(String order, Fallback fallback, boolean timesOut) {
    String id() {
      return order + "-" + fallback + (timesOut ? "-impatient" : "");
    }

    Chain plain() {
      return new Chain(order.replace("T", ""), fallback, timesOut);
    }

    List<String> filters() {
      String breaker =
          "CircuitBreaker statusCodes=500 name="
              + (timesOut ? TestGateway.IMPATIENT : "patient")
              + fallback.argument
              + (fallback == Fallback.ROUTE && !order.contains("T") ? "/plain" : "");
      Map<Character, String> filters = Map.of('T', SHOP, 'R', "Retry retries=2", 'C', breaker);
      return order.chars().mapToObj(initial -> filters.get((char) initial)).toList();
    }
  }

  static Stream<Chain> chains() {
    List<Chain> chains = new ArrayList<>();
    for (String order : ORDERS) {
      chains.add(new Chain(order, Fallback.NONE, false));
      if (order.contains("C")) {
        chains.add(new Chain(order, Fallback.CONTROLLER, false));
        chains.add(new Chain(order, Fallback.ROUTE, false));
      }
    }
    return chains.stream();
  }

  static Chain against(Chain chain, Upstream behaviour) {
    boolean timesOut = behaviour == Upstream.SLOW && chain.order.contains("C");
    return new Chain(chain.order, chain.fallback, timesOut);
  }

  static Stream<Arguments> table() {
    return chains()
        .flatMap(
            chain ->
                Stream.of(Upstream.values()).map(each -> Arguments.of(against(chain, each), each)));
  }

  static Stream<Chain> tableRoutes() {
    return chains()
        .flatMap(chain -> Stream.of(chain, against(chain, Upstream.SLOW)))
        .flatMap(chain -> Stream.of(chain, chain.plain()))
        .distinct();
  }

  @BeforeAll
  static void start(@TempDir Path directory) throws IOException {
    gateway = new TestGateway(directory);
    upstream = new TestUpstream();
    backup =
        HttpServer.create()
            .host("127.0.0.1")
            .port(0)
            .handle(
                (request, response) ->
                    request.path().equals("chat")
                        ? response.sendWebsocket(
                            (in, out) -> out.sendString(in.receive().asString().take(2)))
                        : TestGateway.startFallback(request.requestHeaders().get("X-Id"))
                            .then(response.status(203).sendString(Mono.just("backup")).then()))
            .bindNow();
    String backupUri = "http://127.0.0.1:" + backup.port();
    gateway.route("backup", "Path=/backup", backupUri, List.of(SHOP));
    gateway.route("backup-plain", "Path=/backup/plain", backupUri, List.of());
    gateway.route("special", "Path=/special", backupUri, List.of(SHOP + "/special"));
    gateway.route("other", "Path=/other", backupUri, List.of("Tollkeeper api=other"));
    gateway.route("chat", "Path=/chat", "ws://127.0.0.1:" + backup.port(), List.of(SHOP));
    for (String target : List.of("backup", "special", "other")) {
      gateway.route("forward-" + target, "forward:/" + target, List.of(SHOP));
      String breaker = "CircuitBreaker name=patient fallbackUri=forward:/" + target;
      gateway.route("fallback-" + target, upstream.uri(), List.of(SHOP, breaker));
    }
    gateway.route("local", "forward:/local", List.of(SHOP));
    gateway.route("rewritten", upstream.uri(), List.of("SetStatus status=404", SHOP));
    tableRoutes().forEach(chain -> gateway.route(chain.id(), upstream.uri(), chain.filters()));
    LOGGER.setFilter(line -> WARNINGS.add(line.getMessage()));
    gateway.start();
  }

  @AfterAll
  static void stop() throws IOException {
    LOGGER.setFilter(null);
    if (gateway != null) {
      gateway.close();
      upstream.close();
      backup.disposeNow();
    }
  }

  private static void await(String name) throws Exception {
    event(name).get(PATIENCE.toSeconds(), TimeUnit.SECONDS);
  }

  private static int status(String response) {
    return Integer.parseInt(response.split(" ")[1]);
  }

  private static String withoutOurHeaders(String response) {
    return response.replaceAll("(?im)^(x-)?ratelimit[^:]*:.*\r\n", "");
  }

  private static String askThrough(Chain chain, Upstream behaviour, String id) throws IOException {
    upstream.on(
        id,
        (peer, attempt) -> {
          switch (behaviour) {
            case FAILS -> peer.respond(500, COOKIE, "failed");
            case FAILS_ONCE -> peer.respond(attempt == 1 ? 503 : 200, COOKIE, "try " + attempt);
            case SLOW -> {
              if (chain.timesOut) {
                await(id + " fallback");
              } else {
                Thread.sleep(100);
              }
              peer.respond(200, COOKIE, "late");
            }
            case DISCONNECTS -> peer.close();
            case DISCONNECTS_AFTER_HEADERS -> peer.write(head(200, "Content-Length: 99\r\n"));
            case DISCONNECTS_IN_BODY -> {
              peer.write(head(200, "Content-Length: 99\r\n") + "partial");
              await(id + " read");
            }
            default -> peer.respond(200, COOKIE, "served");
          }
        });
    try (Peer caller = gateway.send("/", chain.id(), id, "")) {
      String start = caller.readUntil("partial");
      event(id + " read").complete(null);
      return start + caller.readAll();
    } finally {
      event(id + " fallback").complete(null);
    }
  }

  @ParameterizedTest
  @MethodSource("table")
  void eachOrderKeepsTheResponseAndCountsOnce(Chain chain, Upstream behaviour) throws IOException {
    String id = chain.id() + "-" + behaviour;
    String expected = askThrough(chain.plain(), behaviour, id + "-plain");
    String actual = askThrough(chain, behaviour, id);
    assertEquals(expected, withoutOurHeaders(actual));
    gateway.awaitEnded(id, status(expected));
    if (!chain.timesOut) {
      assertTrue(actual.contains("RateLimit-Remaining"), "the policy's headers are missing");
      assertEquals(upstream.attempts(id + "-plain"), upstream.attempts(id));
    }
  }

  @ParameterizedTest
  @MethodSource("chains")
  void eachOrderSendsTheDenial(Chain chain) throws IOException {
    String id = chain.id() + "-denied";
    try (Decision holder = gateway.client("shop").check(TestGateway.request("/", id, 1))) {
      assertTrue(holder.allowed());
      assertEquals(429, status(askThrough(chain, Upstream.SUCCEEDS, id)));
      assertEquals(0, upstream.attempts(id));
      assertEquals(IN_FLIGHT, gateway.used("shop", id));
    }
  }

  @ParameterizedTest
  @MethodSource("chains")
  void eachOrderHoldsThePermitUntilTheLastAttemptHasEnded(Chain chain) throws Exception {
    String id = chain.id() + "-held";
    // A fallback after Retry would take the place of the second attempt.
    boolean failsOnce = chain.order.contains("R") && chain.fallback == Fallback.NONE;
    upstream.on(
        id,
        (peer, attempt) -> {
          if (attempt > 1 || !failsOnce) {
            peer.write(head(200, "Content-Length: 9\r\n") + "first");
            await(id + " finish");
            peer.write("last");
          }
        });
    try (Peer caller = gateway.send("/", chain.id(), id, "")) {
      caller.readUntil("first");
      gateway.awaitUsed(id, Map.of("checks", 1L, "permits", 1L, "reports", 1L, "status-200", 1L));
      event(id + " finish").complete(null);
      assertEquals("last", caller.readAll());
    }
    gateway.awaitEnded(id, 200);
  }

  private static void leave(String id, AutoCloseable caller) throws Exception {
    try (caller) {
      await(id + " arrived");
    }
    gateway.awaitUsed(id, Map.of("checks", 1L));
    event(id + " left").complete(null);
    gateway.awaitEnded(id, 401);
    await(id + " closed");
  }

  /** Responds with 401 once the caller has left, and never sends the body. */
  private static void rejectAfterCallerLeft(String id) {
    upstream.on(
        id,
        (peer, attempt) -> {
          event(id + " arrived").complete(null);
          await(id + " left");
          peer.write(head(401, "Content-Length: 99\r\n"));
          peer.readAll();
          event(id + " closed").complete(null);
        });
  }

  @ParameterizedTest
  @MethodSource("chains")
  void eachOrderReportsTheStatusThatTheCallerDidNotWaitFor(Chain chain) throws Exception {
    String id = chain.id() + "-left";
    rejectAfterCallerLeft(id);
    leave(id, gateway.send("/", chain.id(), id, ""));
  }

  @ParameterizedTest
  @EnumSource(names = {"HTTP11", "H2C"})
  void cancellingDoesNotAvoidTheReport(HttpProtocol protocol) throws Exception {
    String id = "cancelled-" + protocol;
    rejectAfterCallerLeft(id);
    Disposable call = client(id).protocol(protocol).get().uri("/").response().subscribe();
    leave(id, call::dispose);
  }

  private static HttpClient client(String id) {
    return HttpClient.create()
        .baseUrl("http://127.0.0.1:" + gateway.port())
        .headers(headers -> headers.set("X-Id", id).set("X-Route", "T-NONE"));
  }

  @Test
  void lateResponseDoesNotChangeTheFallbackOfAnEarlierWebFilter() throws IOException {
    List<String> responses = new ArrayList<>();
    for (String route : List.of("-NONE", "T-NONE")) {
      String id = "abandoned-SLOW" + route;
      upstream.on(
          id,
          (peer, attempt) -> {
            event(id + " arrived").complete(null);
            await(id + " fallback");
            peer.respond(200, COOKIE, "late");
          });
      responses.add(withoutOurHeaders(gateway.ask("/", route, id, "X-Abandon: 1\r\n")));
    }
    assertEquals(responses.get(0), responses.get(1));
    gateway.awaitEnded("abandoned-SLOWT-NONE", 418);
  }

  @Test
  void requestWhoseDelayOutlastsTheBreakerIsReportedAndReleased() throws IOException {
    gateway.client("shop").check(TestGateway.request("/paced", "paced", 1)).close();
    gateway.awaitUsed("paced", Map.of("checks", 1L));
    assertEquals(203, status(gateway.ask("/paced", "CT-CONTROLLER-impatient", "paced", "")));
    gateway.awaitUsed("paced", Map.of("checks", 2L, "reports", 1L, "status-203", 1L));
  }

  @Test
  void theReportHasTheStatusThatAnEarlierFilterSets() throws IOException {
    upstream.on("rewritten", (peer, attempt) -> peer.respond(200, "", "served"));
    assertEquals(404, status(gateway.ask("/", "rewritten", "rewritten", "")));
    gateway.awaitEnded("rewritten", 404);
  }

  @ParameterizedTest
  @CsvSource({"forward-backup, 0", "forward-other, 1", "fallback-special, 0", "fallback-other, 1"})
  void forwardIsCheckedOnlyByAnotherApi(String route, long other) throws IOException {
    upstream.on(route, (peer, attempt) -> peer.close());
    assertEquals(203, status(gateway.ask("/", route, route, "")));
    gateway.awaitEnded(route, 203);
    assertEquals(other, gateway.used("other", route).getOrDefault("other", 0L));
  }

  @Test
  void forwardThatIsNoFallbackIsCheckedByAnotherClass() throws IOException {
    // The first check holds the only permit.
    assertEquals(429, status(gateway.ask("/", "forward-special", "forward-special", "")));
  }

  @ParameterizedTest
  @ValueSource(booleans = {false, true})
  void webSocketHoldsItsPermitUntilItCloses(boolean upstreamCloses) throws IOException {
    String id = "socket-" + upstreamCloses;
    String maskedWithZeros = (char) 0x81 + "" + (char) 0x84 + "\0\0\0\0echo";
    try (Peer caller = gateway.connect()) {
      caller.write(
          "GET /chat HTTP/1.1\r\nHost: shop\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
              + "Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n"
              + ("X-Id: " + id + "\r\n\r\n"));
      assertEquals(101, status(caller.readUntil("\r\n\r\n")));
      caller.write(maskedWithZeros);
      assertTrue(caller.readUntil("echo").endsWith("echo"));
      gateway.awaitUsed(id, Map.of("checks", 1L, "permits", 1L, "reports", 1L, "status-101", 1L));
      if (upstreamCloses) {
        caller.write(maskedWithZeros);
        gateway.awaitEnded(id, 101);
      }
    }
    gateway.awaitEnded(id, 101);
  }

  @ParameterizedTest
  @CsvSource({
    "header, 16, 401",
    "header, 0, 200",
    "trailer, 16, 401",
    "trailer, 0, 200",
    "trailer, 14, 503",
    "trailer, 99, 500",
    "neither, 0, 499"
  })
  void grpcCallIsReportedByItsStatus(String place, int code, int status) throws Exception {
    String id = "grpc-" + place + code;
    String line = "grpc-status: " + code + "\r\n";
    upstream.on(
        id,
        (peer, attempt) -> {
          if (place.equals("header")) {
            peer.respond(200, "Content-Type: application/grpc\r\n" + line, "");
            return;
          }
          peer.write(head(200, CHUNKED_GRPC) + "7\r\nmessage\r\n");
          await(id + " read");
          peer.write("0\r\n" + (place.equals("trailer") ? line : "") + "\r\n");
        });
    try (Peer caller = gateway.send("/", "T-NONE", id, "Content-Type: application/grpc\r\n")) {
      assertEquals(200, status(caller.readUntil("message")));
      event(id + " read").complete(null);
      caller.readAll();
    }
    gateway.awaitEnded(id, status);
  }

  @Test
  void cancelledGrpcStreamIsReportedAs499() throws Exception {
    upstream.on(
        "grpc-cancelled",
        (peer, attempt) -> {
          peer.write(head(200, CHUNKED_GRPC) + "7\r\nmessage\r\n");
          peer.readAll();
          event("grpc-cancelled closed").complete(null);
        });
    try (Peer caller = gateway.send("/", "T-NONE", "grpc-cancelled", "")) {
      caller.readUntil("message");
      assertEquals(IN_FLIGHT, gateway.used("shop", "grpc-cancelled"));
    }
    gateway.awaitEnded("grpc-cancelled", 499);
    await("grpc-cancelled closed");
  }

  /** Otherwise a caller could avoid being billed for a 200. */
  @ParameterizedTest
  @ValueSource(strings = {"Upgrade: websocket", "Content-Type: application/grpc"})
  void requestHeadersAloneDoNotChangeTheReport(String header) throws IOException {
    String id = "plain-" + header.length();
    assertEquals(200, status(gateway.ask("/", "local", id, header + "\r\n")));
    gateway.awaitEnded(id, 200);
  }

  @Test
  void eachRouteWithTheBreakerFirstHasOneWarning() {
    gateway.bean(CachingRouteLocator.class).onApplicationEvent(new RefreshRoutesEvent(this));
    assertEquals(
        tableRoutes()
            .filter(chain -> chain.order.matches(".*C.*T.*"))
            .map(Chain::id)
            .sorted()
            .toList(),
        WARNINGS.stream()
            .filter(line -> line.contains("CircuitBreaker before Tollkeeper"))
            .map(line -> line.split(" ")[3])
            .sorted()
            .toList());
  }

  /** The caller has used 5 of 10 requests. A higher rate used to leave the caller without any. */
  @ParameterizedTest
  @CsvSource({"1, 60000, 5", "10, 60000, 10", "1, 24000, 4"})
  void changedRateStartsWithFullBucket(long rate, long capacity, int expected) {
    var limiter = gateway.bean(TollkeeperRateLimiter.class);
    String route = "rate-" + rate + "-" + capacity;
    var config = new TollkeeperRateLimiter.Config().setRequestedTokens(6000);
    limiter.getConfig().put(route, config.setReplenishRate(1).setBurstCapacity(60000));
    for (int i = 0; i < 5; i++) {
      assertTrue(limiter.isAllowed(route, "ada").block().isAllowed());
    }
    config.setReplenishRate(rate).setBurstCapacity(capacity);
    for (int i = 0; i < expected; i++) {
      assertTrue(limiter.isAllowed(route, "ada").block().isAllowed());
    }
    assertFalse(limiter.isAllowed(route, "ada").block().isAllowed());
  }
}
