package tollkeeper;

import java.time.Duration;
import java.util.function.BiConsumer;
import java.util.function.BooleanSupplier;
import tollkeeper.TollkeeperException.Kind;

/**
 * The client's state while it gets no exact decisions, and the probes that detect the recovery.
 *
 * <p>If nodes respond but have no quorum, calls go to one node for local fallback. If no node can
 * decide at all, the circuit breaker opens, and calls fail immediately.
 */
final class Outages {
  private static final long PROBE_NANOS = Duration.ofMillis(100).toNanos();

  /** The probe interval during local fallback, and for servers that throttle wrong tokens. */
  private static final long SLOW_PROBE_NANOS = Duration.ofSeconds(1).toNanos();

  /** A period of local fallback on one node. */
  static final class LocalFallback {
    final Node node;

    private LocalFallback(Node node) {
      this.node = node;
    }
  }

  /** A period in which the circuit breaker is open. */
  private static final class OpenBreaker {
    TollkeeperException cause;
  }

  private final Cluster cluster;
  private OpenBreaker breaker;

  /** Volatile, because health checks read this field from other threads. */
  private volatile LocalFallback fallback;

  Outages(Cluster cluster) {
    this.cluster = cluster;
  }

  /** Returns why the circuit breaker is open, or null if it is closed. */
  TollkeeperException breakerCause() {
    return breaker == null ? null : breaker.cause;
  }

  /** Returns the current period of local fallback, or null. */
  LocalFallback fallback() {
    return fallback;
  }

  /**
   * Returns the node to use for local fallback, or null. The first suitable node is chosen, so that
   * all clients with the same list share that node's counters.
   */
  Node fallbackNode() {
    if (fallback != null) {
      return fallback.node;
    }
    for (Node node : cluster.nodes) {
      if (node.lostQuorumAt != null
          && System.nanoTime() - node.lostQuorumAt < cluster.timeoutNanos) {
        return node;
      }
    }
    return null;
  }

  /** Records a failed attempt, and returns whether its node offers local fallback. */
  boolean recordFailure(Attempt attempt, TollkeeperException failure, LocalFallback used) {
    if (attempt.offersLocalFallback(failure)) {
      attempt.node.lostQuorumAt = System.nanoTime();
      return true;
    }
    boolean isSlow =
        failure.code() == ErrorCodes.NO_RESPONSE || failure.code() == ErrorCodes.DEADLINE_EXCEEDED;
    if (used != null || !isSlow) {
      attempt.node.lostQuorumAt = null;
      endFallback(used);
    }
    return false;
  }

  /** Starts local fallback, until the node decides exactly or any node grants a session. */
  void startFallback(Node node) {
    if (fallback == null) {
      fallback = new LocalFallback(node);
      cluster.current = node;
      for (Node other : cluster.nodes) {
        probeForQuorum(fallback, other);
      }
    }
  }

  /** Ends a period of local fallback, unless the period is null or has ended. */
  void endFallback(LocalFallback period) {
    if (fallback == period) {
      fallback = null;
    }
  }

  /** Opens the circuit breaker, until a node grants a session or offers local fallback. */
  void openBreaker(TollkeeperException cause) {
    if (breaker == null) {
      OpenBreaker period = new OpenBreaker();
      period.cause = cause;
      breaker = period;
      for (Node node : cluster.nodes) {
        probeForRecovery(period, node);
      }
    }
  }

  private void probeForQuorum(LocalFallback period, Node node) {
    BooleanSupplier isCurrent = () -> fallback == period;
    cluster.loop.schedule(
        SLOW_PROBE_NANOS,
        () ->
            probe(
                node,
                isCurrent,
                (attempt, failure) -> {
                  if (failure == null || attempt.isFinal(failure)) {
                    cluster.current = node;
                    endFallback(period);
                  } else {
                    probeForQuorum(period, node);
                  }
                }));
  }

  private void probeForRecovery(OpenBreaker period, Node node) {
    probe(
        node,
        () -> breaker == period,
        (attempt, failure) -> {
          // A node that rejects the request is still up: the principal may only be allowed to peek.
          if (failure == null || attempt.isFinal(failure)) {
            closeBreaker(node);
          } else if (attempt.offersLocalFallback(failure)) {
            startFallback(node);
            closeBreaker(node);
          } else {
            boolean isRejected = failure.kind() == Kind.CONFIGURATION;
            period.cause = isRejected ? failure : period.cause;
            long pause = isRejected ? SLOW_PROBE_NANOS : PROBE_NANOS;
            cluster.loop.schedule(pause, () -> probeForRecovery(period, node));
          }
        });
  }

  private void closeBreaker(Node node) {
    breaker = null;
    cluster.current = node;
    cluster.responses++;
    cluster.warnings.flush();
  }

  /** Asks a node for a session, unless the period that needs the probe has ended. */
  private void probe(
      Node node, BooleanSupplier isNeeded, BiConsumer<Attempt, TollkeeperException> onResult) {
    if (isNeeded.getAsBoolean() && !cluster.isClosed()) {
      Attempt attempt = new Attempt(cluster, node, cluster.timeoutNanos);
      attempt.start(
          () -> cluster.sessions.open(attempt, attempt::succeed),
          failure -> {
            if (isNeeded.getAsBoolean()) {
              onResult.accept(attempt, failure);
            }
          });
    }
  }
}
