package tollkeeper;

import java.time.Duration;
import java.util.ArrayList;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;

/**
 * Leader discovery, as clients/BEHAVIOUR.md specifies. A follower forwards each request to the
 * leader, so the client saves a network hop by switching. The search blocks no call.
 */
final class LeaderSearch {
  /** The consecutive decisions from the Raft log after which the client looks for the leader. */
  private static final int LOG_DECISIONS_MIN = 16;

  private static final long PAUSE_NANOS_MIN = Duration.ofSeconds(1).toNanos();
  private static final long PAUSE_NANOS_MAX = Duration.ofSeconds(32).toNanos();
  private static final long SEARCH_NANOS_MAX = Duration.ofSeconds(2).toNanos();

  /** A new JVM with little CPU time can need seconds for one TLS handshake with each node. */
  private static final long TLS_SEARCH_NANOS_MAX = Duration.ofSeconds(10).toNanos();

  private static final int PINGS = 5;

  /** The leader's round-trip time may be twice the current node's, plus this margin. */
  private static final long MARGIN_NANOS = Duration.ofMillis(2).toNanos();

  /** The Raft node id at an address, and the minimum round-trip time to that node. */
  private record Distance(long nodeId, long roundTripNanos) {}

  private final Cluster cluster;
  private final boolean isEnabled;
  private final long searchNanos;
  private int logDecisions;
  private long pauseNanos = PAUSE_NANOS_MIN;
  private long nextProbeAt = System.nanoTime();
  private Signal draining;

  LeaderSearch(Cluster cluster, boolean isEnabled) {
    this.cluster = cluster;
    this.isEnabled = isEnabled;
    searchNanos = cluster.credentials.usesTls ? TLS_SEARCH_NANOS_MAX : SEARCH_NANOS_MAX;
  }

  /** Returns the signal that checks must await just after a switch, or null. */
  Signal draining() {
    return draining;
  }

  void recordDecision(Responses.Summary summary) {
    if (summary.isFromQuotaShare()) {
      logDecisions = 0;
    } else if (summary.logIndex() != 0 && logDecisions < LOG_DECISIONS_MIN) {
      logDecisions++;
    }
  }

  /** Returns whether this request should have NO_FORWARD, and if so starts the next interval. */
  boolean startProbe(Node node, int op) {
    boolean takesFlag =
        op == Protocol.CHECK || op == Protocol.CHECK_INLINE || op == Protocol.RESERVE;
    if (!isEnabled || !takesFlag || logDecisions < LOG_DECISIONS_MIN || node.address.isUnix()) {
      return false;
    }
    long now = System.nanoTime();
    if (now - nextProbeAt < 0) {
      return false;
    }
    nextProbeAt = now + PAUSE_NANOS_MIN;
    return true;
  }

  void recordLeaderResponse() {
    pauseNanos = PAUSE_NANOS_MIN;
  }

  /** Measures all nodes after a NOT_LEADER, and switches if the leader is near enough. */
  void search(Node from, long leaderId) {
    pauseNanos = Math.min(2 * pauseNanos, PAUSE_NANOS_MAX);
    nextProbeAt = System.nanoTime() + pauseNanos;
    Map<Node, Distance> distances = new HashMap<>();
    for (Node node : cluster.nodes) {
      measure(
          node,
          distance -> {
            distances.put(node, distance);
            // Only these two nodes matter, so an unreachable third node causes no delay.
            if (node == from || distance != null && distance.nodeId() == leaderId) {
              choose(from, leaderId, distances);
            }
          });
    }
  }

  /** Pings a node on a new connection, because a PING waits behind the requests of a busy one. */
  private void measure(Node node, Consumer<Distance> onResult) {
    Connection connection = new Connection(cluster, node);
    Attempt attempt = new Attempt(cluster, node, connection, searchNanos);
    List<Long> roundTrips = new ArrayList<>();
    attempt.start(
        () -> ping(attempt, roundTrips),
        failure -> {
          connection.close(TollkeeperException.closed());
          onResult.accept(
              failure != null
                  ? null
                  : new Distance(connection.greeting().nodeId(), Collections.min(roundTrips)));
        });
  }

  private void ping(Attempt attempt, List<Long> roundTrips) {
    long sentAt = System.nanoTime();
    attempt.call(
        Requests.ping(),
        response -> {
          roundTrips.add(System.nanoTime() - sentAt);
          if (roundTrips.size() < PINGS) {
            ping(attempt, roundTrips);
          } else {
            attempt.succeed();
          }
        });
  }

  private void choose(Node from, long leaderId, Map<Node, Distance> distances) {
    Distance own = distances.get(from);
    if (own == null || cluster.isClosed()) {
      return;
    }
    for (Node node : cluster.nodes) {
      Distance other = distances.get(node);
      if (other != null
          && other.nodeId() == leaderId
          && other.roundTripNanos() <= 2 * own.roundTripNanos() + MARGIN_NANOS) {
        connect(from, node, leaderId);
        return;
      }
    }
  }

  private void connect(Node from, Node leader, long leaderId) {
    Attempt attempt = new Attempt(cluster, leader, searchNanos);
    attempt.start(
        () -> attempt.call(Requests.ping(), response -> attempt.succeed()),
        failure -> {
          // Behind a load balancer, each connection may reach a different node.
          boolean isLeader = failure == null && attempt.connection.greeting().nodeId() == leaderId;
          boolean isUnchanged = cluster.current == from && cluster.outages.fallback() == null;
          if (isLeader && isUnchanged && draining == null) {
            switchTo(leader);
          }
        });
  }

  /** Switches nodes. New checks wait, so that they do not overtake reports and releases. */
  private void switchTo(Node leader) {
    cluster.current = leader;
    Signal signal = new Signal();
    draining = signal;
    Runnable resume =
        () -> {
          if (draining == signal) {
            draining = null;
            signal.fire();
          }
        };
    cluster.loop.schedule(cluster.timeoutNanos / 8, resume);
    CompletableFuture.allOf(
            cluster.calls.stream()
                .filter(call -> call.op == Protocol.REPORT || call.op == Protocol.RELEASE)
                .map(call -> call.result)
                .toArray(CompletableFuture<?>[]::new))
        .whenComplete((_, _) -> cluster.loop.execute(resume));
  }
}
