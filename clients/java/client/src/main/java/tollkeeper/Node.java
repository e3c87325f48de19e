package tollkeeper;

import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.ArrayBlockingQueue;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import tollkeeper.TollkeeperException.Kind;

/** One server, and the client's connections to that server. */
final class Node {
  private static final long RECONNECT_AFTER_NANOS = Duration.ofMillis(25).toNanos();

  // A retired connection stays open for a while, because a late response may carry a permit that
  // must be released.
  private static final int RETIRED_MAX = 4;
  private static final long LINGER_NANOS_MAX = Duration.ofSeconds(30).toNanos();

  /** The maximum of queued tasks. A connection whose task is dropped times out. */
  private static final int CONNECTOR_TASKS_MAX = 4;

  private static final long CONNECTOR_IDLE_SECONDS = 10;

  final Address address;

  /** The thread for DNS, files and TLS handshakes. A slow lookup delays no other node. */
  final ExecutorService connector =
      new ThreadPoolExecutor(
          0,
          1,
          CONNECTOR_IDLE_SECONDS,
          TimeUnit.SECONDS,
          new ArrayBlockingQueue<>(CONNECTOR_TASKS_MAX),
          Thread.ofPlatform().name("tollkeeper-connector").daemon().factory(),
          new ThreadPoolExecutor.DiscardOldestPolicy());

  /** The certificate or token error that ended the previous connection, or null. */
  TollkeeperException rejection;

  /** When the node last reported that it offers only local fallback, or null. */
  Long lostQuorumAt;

  private final Cluster cluster;
  private final List<Connection> retired = new ArrayList<>();
  private Connection current;

  Node(Cluster cluster, Address address) {
    this.cluster = cluster;
    this.address = address;
  }

  /** Returns the shared connection, and reconnects if that connection accepts no requests. */
  Connection connection() {
    Connection old = current;
    if (old != null
        && (old.failure() == null || System.nanoTime() - old.failedAt() < RECONNECT_AFTER_NANOS)) {
      return old;
    }
    rejection = old != null && old.failure().kind() == Kind.CONFIGURATION ? old.failure() : null;
    current = new Connection(cluster, this);
    if (old != null && !old.isClosed()) {
      retired.removeIf(Connection::isClosed);
      long linger = retired.size() < RETIRED_MAX ? LINGER_NANOS_MAX : 0;
      retired.add(old);
      cluster.loop.schedule(linger, () -> old.close(old.failure()));
    }
    return current;
  }
}
