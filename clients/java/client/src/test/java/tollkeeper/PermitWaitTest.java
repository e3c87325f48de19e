package tollkeeper;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static tollkeeper.TestServer.until;

import java.io.IOException;
import java.nio.file.Path;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.FutureTask;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import tollkeeper.DecisionListener.Outcome;

/** Tests the ways to end a wait for a permit that only Java has. Each test holds the one permit. */
class PermitWaitTest {
  private static final String POLICY =
      """
      schema = 1
      [api.shop.limit]
      job = { concurrent = 1, lease = "1hour", delay = "10minutes" }
      """;
  private static final Request REQUEST = Request.builder().route("GET", "/").canWait().build();

  private final List<Outcome> outcomes = new CopyOnWriteArrayList<>();
  private TestServer server;
  private TollkeeperClient client;
  private Decision holder;

  @BeforeEach
  void start(@TempDir Path directory) throws IOException {
    server = TestServer.start(directory, POLICY);
    DecisionListener listener = (api, outcome, elapsed) -> outcomes.add(outcome);
    client = server.client().api("shop").listener(listener).build();
    holder = client.check(REQUEST);
  }

  @AfterEach
  void stop() {
    if (server != null) {
      client.close();
      server.close();
    }
  }

  private void untilWaiting(int count) {
    String line = "\ntollkeeper_permit_waiters " + count + "\n";
    until(count + " checks wait", () -> server.fetch("/metrics").contains(line));
  }

  @Test
  void listenerSeesOnlyTheFinalDecision() {
    CompletableFuture<Decision> waiter = client.checkAsync(REQUEST);
    untilWaiting(1);
    holder.close();
    assertTrue(waiter.join().permit().isPresent());
    assertEquals(List.of(Outcome.ALLOWED, Outcome.ALLOWED), outcomes);
  }

  @Test
  void cancelledFutureLeavesTheQueue() {
    CompletableFuture<Decision> waiter = client.checkAsync(REQUEST);
    untilWaiting(1);
    waiter.cancel(false);
    untilWaiting(0);
  }

  @Test
  void interruptedCheckIsDeniedAndLeavesTheQueue() throws Exception {
    var waiter = new FutureTask<>(() -> client.check(REQUEST));
    Thread thread = new Thread(waiter);
    thread.start();
    untilWaiting(1);
    // This response follows the provisional denial, which the client therefore has.
    client.peek(REQUEST);
    thread.interrupt();
    assertFalse(waiter.get().allowed());
    untilWaiting(0);
  }

  @Test
  void closingTheClientDeniesItsWaiters() {
    final CompletableFuture<Decision> waiter = client.checkAsync(REQUEST);
    untilWaiting(1);
    client.peek(REQUEST);
    client.close();
    assertFalse(waiter.join().allowed());
    untilWaiting(0);
  }

  @Test
  void waitersCountTowardTheMaximumOfDelayedRequests() {
    HttpLimiter limiter = new HttpLimiter(client, 1);
    final CompletableFuture<Admission> waiter = limiter.admitAsync(REQUEST);
    untilWaiting(1);
    assertFalse(limiter.admit(REQUEST).allowed());
    waiter.cancel(false);
    untilWaiting(0);
    CompletableFuture<Admission> next = limiter.admitAsync(REQUEST);
    untilWaiting(1);
    holder.close();
    assertTrue(next.join().allowed());
  }
}
