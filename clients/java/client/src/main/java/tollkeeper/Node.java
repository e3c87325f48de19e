package tollkeeper;

import java.time.Duration;
import java.util.ArrayList;
import java.util.List;

/** One server, and the client's connections to that server. */
final class Node {
  private static final long RECONNECT_AFTER_NANOS = Duration.ofMillis(25).toNanos();

  // A retired connection stays open for a while, because a late response may carry a permit that
  // must be released.
  private static final int RETIRED_MAX = 4;
  private static final long LINGER_NANOS_MAX = Duration.ofSeconds(30).toNanos();

  final Address address;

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
    current = new Connection(cluster, address);
    if (old != null && !old.isClosed()) {
      retired.removeIf(Connection::isClosed);
      long linger = retired.size() < RETIRED_MAX ? LINGER_NANOS_MAX : 0;
      retired.add(old);
      cluster.loop.schedule(linger, () -> old.close(old.failure()));
    }
    return current;
  }
}
