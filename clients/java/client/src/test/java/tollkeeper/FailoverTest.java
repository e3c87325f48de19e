package tollkeeper;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static tollkeeper.CallsTest.remaining;
import static tollkeeper.CallsTest.request;
import static tollkeeper.TestServer.until;

import java.io.IOException;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicLong;
import java.util.stream.Stream;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import tollkeeper.TollkeeperException.Kind;

/** Tests the client while servers fail. */
class FailoverTest {
  private static final long QUOTA = 1_000_000;
  private static final String POLICY =
      """
      schema = 1
      [api.shop.limit]
      many = { on = "/many", per = ["user"], sliding = "1000000/week", when_unavailable = "deny" }
      [api.local.limit]
      yearly = { per = ["user"], calendar = "3/year" }
      """;

  @TempDir Path directory;
  private List<TestServer> nodes = List.of();

  @AfterEach
  void stopNodes() {
    nodes.forEach(TestServer::close);
  }

  private TollkeeperClient.Builder startCluster() throws IOException {
    nodes = TestServer.cluster(directory, POLICY);
    return nodes.getFirst().client().servers(nodes.stream().map(TestServer::address).toList());
  }

  @Test
  void killingTheLeaderUnderLoadChargesEachCheckOnce() throws Exception {
    ExecutorService callers = Executors.newCachedThreadPool();
    try (TollkeeperClient client = startCluster().api("shop").build()) {
      Request request = request("/many").build();
      AtomicLong allowed = new AtomicLong();
      AtomicBoolean isDone = new AtomicBoolean();
      Callable<Void> load =
          () -> {
            while (!isDone.get()) {
              assertTrue(client.check(request).allowed());
              allowed.incrementAndGet();
            }
            return null;
          };
      final var running = Stream.generate(() -> callers.submit(load)).limit(16).toList();
      until("the load runs", () -> allowed.get() > 300);
      until("the leader is killed", this::killLeader);
      long before = allowed.get();
      until("the load continues", () -> allowed.get() > before + 300);
      isDone.set(true);
      for (Future<Void> caller : running) {
        caller.get();
      }
      assertEquals(QUOTA - allowed.get() - 1, remaining(client.check(request)));
    } finally {
      callers.shutdownNow();
    }
  }

  @Test
  void withoutQuorumOneNodeKeepsTheLimit() throws IOException {
    try (TollkeeperClient client =
        startCluster().api("local").timeout(Duration.ofSeconds(4)).build()) {
      until("a check is decided", () -> client.check(request("/").build()).allowed());
      nodes.getFirst().kill();
      nodes.get(1).kill();
      until("a node decides locally", () -> client.check(request("/").build()).local());
      Request request = request("/").build();
      var allowed = Stream.generate(() -> client.check(request).allowed()).limit(4).toList();
      assertEquals(List.of(true, true, true, false), allowed);
      assertEquals(Availability.LOCAL_FALLBACK, client.probe());
      Bucket bucket = new Bucket(1, Duration.ofDays(1), 1);
      var failure =
          assertThrows(TollkeeperException.class, () -> client.checkInline(bucket, "k", 1));
      assertEquals("the cluster has no quorum", failure.getMessage());
    }
  }

  @Test
  void outageFollowsTheSettingAndThenThePolicy() throws IOException {
    String host = TestServer.newHost();
    var builder = TollkeeperClient.builder().api("shop").servers(host + ":7440");
    TollkeeperClient client = builder.timeout(Duration.ofMillis(500)).build();
    Request request = request("/many").build();
    try (client) {
      assertTrue(
          client.allowsAfter(assertThrows(TollkeeperException.class, () -> client.check(request))));
      assertEquals(Availability.UNAVAILABLE, client.probe());
      nodes = List.of(TestServer.start(directory, host, POLICY));
      until("the circuit breaker closes", () -> client.check(request).allowed());
      nodes.getFirst().kill();
      var failure = assertThrows(TollkeeperException.class, () -> client.check(request));
      assertEquals(Kind.UNAVAILABLE, failure.kind());
      assertFalse(client.allowsAfter(failure));
      Request tooLong = request("/many").attribute("user", "x".repeat(1025)).build();
      assertEquals(
          Kind.INVALID_REQUEST,
          assertThrows(TollkeeperException.class, () -> client.check(tooLong)).kind());
    }
    var closed = assertThrows(TollkeeperException.class, () -> client.check(request));
    assertEquals("the client is closed", closed.getMessage());
  }

  private boolean killLeader() throws IOException, InterruptedException {
    for (TestServer node : nodes) {
      if (node.isLeader()) {
        node.kill();
        return true;
      }
    }
    return false;
  }
}
