package tollkeeper;

import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;
import java.util.function.Function;

/**
 * One check's wait for a permit (section 6.10 of protocol/SPEC.md). A server answers every check
 * promptly, so a waiting check alternates between WAIT requests and new attempts.
 *
 * <p>Without a decision, the latest provisional denial is the result, because failing open would
 * admit the whole queue. Methods that are not private may be called from any thread, unless noted.
 */
final class PermitWait {
  /** The maximum of the whole wait, which exceeds the longest delay that a policy can set. */
  private static final long WAIT_NANOS_MAX = Duration.ofMinutes(11).toNanos();

  /** The backoff after a WAIT has failed. */
  private static final long FAILURE_PAUSE_NANOS = Duration.ofMillis(25).toNanos();

  /** A place in one node's queue. Only the connection that received the ticket can use it. */
  record Place(Node node, Connection connection, long ticket) {
    /** Removes the check from the queue. Must run on the I/O thread. */
    void leave() {
      Frame request = Requests.waitForPermit(ticket, 0);
      connection.send(new Connection.Exchange(request, (response, failure) -> {}));
    }
  }

  /** The outcome of the wait. It never completes for a check that does not wait. */
  final CompletableFuture<Decision> result = new CompletableFuture<>();

  private final Cluster cluster;

  /** The latest call that has ended. It holds the key between attempts, if the key is in doubt. */
  private DecisionCall last;

  private Place place;
  private long endsAt;
  private boolean isReady;

  /** The latest provisional denial, or null before the wait has started. */
  private volatile Decision denial;

  private volatile boolean isCancelled;

  /** Whether a late response has had a permit since the latest attempt started. */
  private volatile boolean hasWon;

  PermitWait(Cluster cluster) {
    this.cluster = cluster;
  }

  /** Blocks until the check ends. If the thread is interrupted, the check leaves the queue. */
  <T> T await(CompletableFuture<T> check, Consumer<T> discard, Function<Decision, T> fromDenial) {
    try {
      return cluster.await(check, discard);
    } catch (TollkeeperException e) {
      if (denial == null) {
        throw e;
      }
      return fromDenial.apply(denial);
    } finally {
      cancel();
    }
  }

  /** Returns a future for the application. If that future is cancelled, so is the wait. */
  <T> CompletableFuture<T> publish(CompletableFuture<T> check, Consumer<T> discard) {
    CompletableFuture<T> published = cluster.publish(check, discard);
    published.whenComplete((_, _) -> cancel());
    return published;
  }

  /** Ends the wait with a denial, now or as soon as the wait starts. */
  void cancel() {
    isCancelled = true;
    if (denial != null) {
      cluster.loop.execute(this::giveUp);
    }
  }

  /** Makes the next attempt follow the current WAIT, because the check already holds a permit. */
  void onLatePermit() {
    hasWon = true;
  }

  /** Continues a check whose first attempt got a provisional denial, and returns the decision. */
  CompletableFuture<Decision> start(DecisionCall call, Decision provisional) {
    last = call;
    place = call.place;
    endsAt = System.nanoTime() + WAIT_NANOS_MAX;
    denial = provisional;
    Runnable begin =
        () -> {
          if (mayContinue()) {
            cluster.permitWaits.add(this);
            sendWait();
          }
        };
    if (!cluster.loop.execute(begin)) {
      result.complete(provisional);
    }
    return result;
  }

  /** Leaves the queue with a denial, unless the wait has ended. Must run on the I/O thread. */
  void giveUp() {
    if (!result.isDone()) {
      place.leave();
      finish(denial);
    }
  }

  /** Returns whether to take another step, and otherwise ends the wait. */
  private boolean mayContinue() {
    if (isCancelled || cluster.isClosed() || System.nanoTime() - endsAt >= 0) {
      giveUp();
    }
    return !result.isDone();
  }

  /** Sends a WAIT. It is no Call, so that waiters cannot use up the calls that releases need. */
  private void sendWait() {
    long within = cluster.attemptTimeoutNanos();
    Attempt attempt = new Attempt(cluster, place.node(), place.connection(), within);
    attempt.start(
        () ->
            attempt.call(
                Requests.waitForPermit(place.ticket(), within),
                response -> {
                  isReady = Responses.isReady(response);
                  attempt.succeed();
                }),
        this::onWaitEnd);
  }

  private void onWaitEnd(TollkeeperException failure) {
    if (!mayContinue()) {
      return;
    }
    if (failure != null) {
      if (failure.code() == ErrorCodes.NO_RESPONSE) {
        cluster.failOverFrom(place.node());
      }
      cluster.loop.schedule(FAILURE_PAUSE_NANOS, this::resume);
    } else if (isReady || hasWon || cluster.current != place.node()) {
      // Waiters at a follower lose to those at the leader, so follow the client's other calls.
      resume();
    } else {
      sendWait();
    }
  }

  private void resume() {
    if (mayContinue()) {
      hasWon = false;
      DecisionCall call = new DecisionCall(last, place.ticket());
      cluster.submit(call).whenComplete((decision, failure) -> onResumed(call, decision, failure));
    }
  }

  private void onResumed(DecisionCall call, Decision decision, Throwable failure) {
    last = call;
    if (result.isDone()) {
      // The caller has left during this attempt.
      call.freeKey();
      if (call.place != null) {
        call.place.leave();
      } else if (decision != null) {
        decision.close();
      }
      return;
    }
    if (decision == null) {
      if (!cluster.isClosed()) {
        String reason =
            failure == null ? "the server failed open" : Futures.unwrap(failure).getMessage();
        cluster.warnings.warn(Warnings.Topic.DENIED, call.api.name + ": " + reason);
      }
      giveUp();
      return;
    }
    // The node that responded has already updated its own queue.
    if (call.decidedOn != place.connection()) {
      place.leave();
    }
    if (call.place == null) {
      finish(decision);
      return;
    }
    place = call.place;
    denial = decision;
    if (mayContinue()) {
      sendWait();
    }
  }

  private void finish(Decision decision) {
    last.freeKey();
    cluster.permitWaits.remove(this);
    result.complete(decision);
  }
}
