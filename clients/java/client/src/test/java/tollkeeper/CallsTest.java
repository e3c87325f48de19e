package tollkeeper;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static tollkeeper.TestServer.until;

import java.io.IOException;
import java.nio.file.Path;
import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicReference;
import java.util.stream.Stream;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import tollkeeper.TollkeeperException.Kind;

/** Tests each kind of call against a standalone server. */
class CallsTest {
  static final String POLICY =
      """
      schema = 1
      [api.shop]
      headers.always.X-Remaining = "{binding.remaining}"
      [api.shop.limit]
      three  = { on = "/three", per = ["user"], bucket = "1/week burst 3" }
      many   = { on = "/many", per = ["user"], bucket = "1/week burst 5000", when_unavailable = "deny" }
      job    = { on = "/job", per = ["user"], concurrent = 1, lease = "1hour" }
      brief  = { on = "/brief", per = ["user"], concurrent = 1, lease = "6s" }
      login  = { on = "/login", per = ["user"], bucket = "1/week burst 2", charge = { status = "401" } }
      tokens = { on = "/tokens", per = ["user"], meter = "tokens", bucket = "1/day burst 1000" }
      [api.other.limit]
      all = { bucket = "1/week burst 7" }
      """;

  private static final AtomicInteger USERS = new AtomicInteger();
  private static TestServer server;
  private static TollkeeperClient client;

  @BeforeAll
  static void start(@TempDir Path directory) throws IOException {
    server = TestServer.start(directory, POLICY);
    client = server.client().api("shop").build();
  }

  @AfterAll
  static void stop() {
    if (server != null) {
      client.close();
      server.close();
    }
  }

  /** Returns a request of a new user. */
  static Request.Builder request(String path) {
    return Request.builder().route("GET", path).attribute("user", "u" + USERS.incrementAndGet());
  }

  static long remaining(Decision decision) {
    return decision.limits().get(decision.binding().orElseThrow()).remaining();
  }

  private static long remaining(Request request) {
    return remaining(client.peek(Request.of(request.attributes())));
  }

  @Test
  void checkChargesUntilTheDenial() {
    Request request = request("/three").build();
    assertEquals(3, remaining(request));
    assertEquals(Optional.of("2"), client.check(request).reply().header("x-remaining"));
    assertEquals(1, remaining(client.checkAsync(request).join()));
    assertTrue(client.check(request).allowed());
    Decision denial = client.check(request);
    assertFalse(denial.allowed());
    assertEquals(429, denial.reply().status());
    assertEquals(6, denial.retryAfter().toDays());
    assertTrue(client.usage(request).contains("\"three\""));
    assertEquals(1, client.reset(request, "three"));
    assertEquals(3, remaining(request));
    assertEquals(6, remaining(client.forApi("other").check(request)));
  }

  @Test
  void burstBeyondTheSessionWindowIsCountedExactly() {
    Request request = request("/many").build();
    var calls = Stream.generate(() -> client.checkAsync(request)).limit(6000).toList();
    assertEquals(5000, calls.stream().filter(call -> call.join().allowed()).count());
  }

  @Test
  void failuresHaveTheirKinds() {
    Request anonymous = Request.builder().route("GET", "/three").build();
    var invalid = assertThrows(TollkeeperException.class, () -> client.check(anonymous));
    assertEquals(Kind.INVALID_REQUEST, invalid.kind());
    assertFalse(client.allowsAfter(invalid));
    var unknown = client.forApi("nowhere").checkAsync(anonymous).handle((value, e) -> e).join();
    assertEquals(Kind.CONFIGURATION, ((TollkeeperException) unknown).kind());
    assertEquals(Availability.MISCONFIGURED, client.forApi("nowhere").probe());
    assertEquals(Availability.AVAILABLE, client.probe());
    assertThrows(IllegalStateException.class, () -> client.withoutApi().check(anonymous));
  }

  @Test
  void permitIsHeldUntilItIsClosed() {
    Request request = request("/job").build();
    Permit permit;
    try (Decision decision = client.check(request)) {
      permit = decision.permit().orElseThrow();
      assertFalse(client.check(request).allowed());
      assertEquals(Duration.ofHours(1), permit.renew());
    }
    client.check(request).permit().orElseThrow().release();
    assertEquals(Duration.ZERO, permit.renew());
    assertEquals(1, remaining(request));
  }

  @Test
  void keepAliveExtendsTheLease() {
    Request request = request("/brief").build();
    try (Permit permit = client.check(request).permit().orElseThrow()) {
      permit.keepAlive();
      var before = new AtomicReference<>(permit.lease());
      until(
          "the lease grows",
          () -> {
            Duration left = client.peek(request).retryAfter();
            return left.compareTo(before.getAndSet(left)) > 0;
          });
    }
  }

  @Test
  void cancelledFutureReleasesItsPermit() throws InterruptedException {
    var completions = new LinkedBlockingQueue<Runnable>();
    Request request = request("/job").build();
    try (TollkeeperClient own = server.client().api("shop").executor(completions::add).build()) {
      CompletableFuture<Decision> future = own.checkAsync(request);
      Runnable completion = completions.take();
      assertEquals(0, remaining(request));
      future.cancel(false);
      completion.run();
    }
    assertEquals(1, remaining(request));
  }

  @Test
  void reportsChargeOnlyTheirStatus() {
    Request request = request("/login").build();
    assertEquals(0, client.report(request, 200));
    assertEquals(1, client.report(request, 401));
    // The check follows the report, although nothing waits for the report.
    client.reportAsync(request, 401);
    assertFalse(client.check(request).allowed());
  }

  @Test
  void reservationIsProlongedAndSettledOnce() {
    Request request = request("/tokens").cost("tokens", 400).build();
    try (Decision decision = client.reserve(request, ReserveOptions.DEFAULT)) {
      Reservation reservation = decision.reservation().orElseThrow();
      assertEquals(400, reservation.granted().get("tokens"));
      Receipt receipt =
          reservation.prolong(
              Map.of("tokens", 2000L), ReserveOptions.DEFAULT.withAtLeast("tokens", 1));
      assertEquals(Map.of("tokens", 1000L), receipt.granted());
      assertThrows(TollkeeperException.class, () -> reservation.settle(Map.of("tokens", -1L)));
      assertEquals(Receipt.State.CLOSED, reservation.settle(Map.of("tokens", 150L)).state());
      assertEquals(Receipt.State.UNKNOWN, reservation.settle(Map.of("tokens", 9L)).state());
    }
    assertEquals(850, remaining(request));
    client.reserve(request, ReserveOptions.DEFAULT).close();
    until("the reservation is cancelled", () -> remaining(request) == 850);
  }

  @Test
  void adjustmentsAreAppliedOnce() {
    Request request = request("/tokens").cost("tokens", 400).build();
    Decision charged = client.check(request);
    assertEquals(
        1, client.adjust(request, Adjustment.refund(100, charged).limit("tokens").build()));
    assertEquals(700, remaining(request));
    Adjustment extra = Adjustment.charge(50).onlyLimit("tokens").requestId("order-1").build();
    client.adjust(request, extra);
    client.adjust(request, extra);
    assertEquals(650, remaining(request));
    Adjustment other = Adjustment.charge(51).requestId("order-1").build();
    var reused = assertThrows(TollkeeperException.class, () -> client.adjust(request, other));
    assertEquals(Kind.INVALID_REQUEST, reused.kind());
    client.adjust(request, Adjustment.refund(10, Instant.now().minusSeconds(1)).build());
    // The refund excludes the fraction of a unit that has been replenished since the charge.
    assertEquals(659.5, remaining(request), 0.5);
  }

  @Test
  void inlineBucketsAreKeyed() {
    Bucket bucket = new Bucket(1, Duration.ofDays(1), 5);
    assertEquals(2, remaining(client.checkInline(bucket, "a", 3)));
    assertFalse(client.checkInline(bucket, "a", 3).allowed());
    assertEquals(4, remaining(client.checkInlineAsync(bucket, "b", 1).join()));
  }

  @Test
  void listenerSeesEachOutcome() {
    List<String> seen = new CopyOnWriteArrayList<>();
    DecisionListener listener = (api, outcome, elapsed) -> seen.add(api + " " + outcome);
    try (TollkeeperClient own = server.client().api("shop").listener(listener).build()) {
      Request request = request("/three").cost("requests", 2).build();
      own.check(request);
      own.peek(request);
      own.check(request);
    }
    assertEquals(List.of("shop ALLOWED", "shop DENIED"), seen);
  }
}
