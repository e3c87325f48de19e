package tollkeeper;

import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import tollkeeper.TollkeeperException.Kind;

/**
 * One operation across all of its attempts. The call tries each node in turn until an attempt
 * succeeds, the failure is final, or the timeout expires.
 */
abstract class Call<T> {
  /** The backoff after an attempt has failed on every node. */
  private static final long ROUND_PAUSE_NANOS = Duration.ofMillis(25).toNanos();

  /** How a call behaves during an outage. */
  enum Mode {
    /** The last attempt accepts local fallback. */
    LOCAL_FALLBACK,
    /** The call needs a quorum. */
    EXACT,
    /** The call needs a quorum, and fails immediately while the cluster is known to have none. */
    EXACT_FAIL_FAST,
    /** The call needs a quorum, and bypasses the circuit breaker. */
    RELEASE
  }

  final Cluster cluster;
  final int op;

  /** The outcome. Any thread that waits for this future may run its dependent stages. */
  final CompletableFuture<T> result = new CompletableFuture<>();

  /** The period of local fallback that the current attempt belongs to, or null. */
  Outages.LocalFallback fallback;

  private final Mode mode;
  private long deadline;
  private long responsesAtStart;
  private int failures;
  private TollkeeperException lastFailure;
  private T value;

  Call(Cluster cluster, Mode mode, int op) {
    this.cluster = cluster;
    this.mode = mode;
    this.op = op;
  }

  /** Runs the steps of an attempt, the last of which calls {@link #succeed}. */
  abstract void perform(Attempt attempt);

  /** Records a failed attempt, and returns whether that attempt may have been applied. */
  boolean recordFailure(Attempt attempt, TollkeeperException failure) {
    return false;
  }

  /** Returns the exception with which the call fails. */
  TollkeeperException explain(TollkeeperException failure) {
    return failure;
  }

  /** Frees the call's resources, just before the result completes. */
  void cleanUp() {}

  final void succeed(Attempt attempt, T value) {
    this.value = value;
    attempt.succeed();
  }

  /** Fails a call that has not started, from any thread. */
  final void reject(TollkeeperException failure) {
    result.completeExceptionally(explain(failure));
  }

  final void fail(TollkeeperException failure) {
    finish();
    reject(failure);
  }

  final void start() {
    TollkeeperException outage = cluster.outages.breakerCause();
    if (cluster.isClosed()) {
      fail(TollkeeperException.closed());
    } else if (outage != null && mode != Mode.RELEASE) {
      fail(outage);
    } else if (mode == Mode.EXACT_FAIL_FAST && cluster.outages.fallback() != null) {
      fail(TollkeeperException.unavailable("the cluster has no quorum"));
    } else {
      deadline = System.nanoTime() + cluster.timeoutNanos;
      responsesAtStart = cluster.responses;
      startAttempt();
    }
  }

  /** Starts an attempt. If a node offers local fallback, it gets the last quarter of the time. */
  private void startAttempt() {
    if (cluster.isClosed()) {
      fail(TollkeeperException.closed());
      return;
    }
    long left = deadline - System.nanoTime();
    long within = Math.min(cluster.attemptTimeoutNanos(), left);
    Node fallbackNode = mode == Mode.LOCAL_FALLBACK ? cluster.outages.fallbackNode() : null;
    fallback = null;
    if (fallbackNode != null) {
      long lastWithin = cluster.timeoutNanos / 4;
      if (left <= lastWithin) {
        cluster.outages.startFallback(fallbackNode);
      }
      fallback = cluster.outages.fallback();
      // A shortened attempt still needs enough time to receive a response.
      long shortened = Math.min(within, Math.max(left - lastWithin, lastWithin / 4));
      within = fallback != null ? left : shortened;
    }
    var attempt = new Attempt(cluster, fallback != null ? fallback.node : cluster.current, within);
    attempt.start(() -> perform(attempt), failure -> onAttemptEnd(attempt, failure));
  }

  private void onAttemptEnd(Attempt attempt, TollkeeperException failure) {
    if (failure == null) {
      // A node that cannot decide still responds to these two.
      if (op != Protocol.PREPARE && op != Protocol.PING) {
        cluster.responses++;
      }
      finish();
      result.complete(value);
      return;
    }
    boolean isInDoubt = recordFailure(attempt, failure);
    if (cluster.isClosed()) {
      fail(TollkeeperException.closed());
    } else if (attempt.isFinal(failure)) {
      if (failure.serverCode() != 0) {
        cluster.responses++;
      }
      fail(failure);
    } else {
      failOver(attempt, failure, isInDoubt);
    }
  }

  private void failOver(Attempt attempt, TollkeeperException failure, boolean isInDoubt) {
    cluster.failOverFrom(attempt.node);
    if (lastFailure == null || lastFailure.kind() != Kind.CONFIGURATION) {
      lastFailure =
          failure.withMessage(failure.getMessage() + " (at " + attempt.node.address.text() + ")");
    }
    boolean offersFallback = cluster.outages.recordFailure(attempt, failure, fallback);
    boolean wasLastAttempt = fallback != null && (offersFallback || isInDoubt);
    boolean endsRound = ++failures % cluster.nodes.size() == 0;
    if (wasLastAttempt || endsRound && lastFailure.kind() == Kind.CONFIGURATION) {
      giveUp();
    } else if (endsRound) {
      long pause = Math.min(ROUND_PAUSE_NANOS, deadline - System.nanoTime());
      cluster.loop.schedule(pause, this::retry);
    } else {
      retry();
    }
  }

  private void finish() {
    cleanUp();
    cluster.remove(this);
  }

  private void retry() {
    if (deadline - System.nanoTime() > 0) {
      startAttempt();
    } else {
      giveUp();
    }
  }

  private void giveUp() {
    if (cluster.responses == responsesAtStart && !cluster.isClosed()) {
      Node fallbackNode = cluster.outages.fallbackNode();
      if (fallbackNode == null) {
        cluster.outages.openBreaker(lastFailure);
      } else if (mode == Mode.EXACT_FAIL_FAST) {
        cluster.outages.startFallback(fallbackNode);
      }
    }
    fail(lastFailure);
  }
}
