package tollkeeper;

import java.time.Duration;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import tollkeeper.DecisionListener.Outcome;

/** A CHECK, CHECK_INLINE, PEEK or RESERVE. */
final class DecisionCall extends CounterCall<Decision> {
  private DecisionCall(Cluster cluster, Api api, int op, Requests.Encoder encoder) {
    super(cluster, api, api == null ? Mode.EXACT_FAIL_FAST : Mode.LOCAL_FALLBACK, op, encoder);
  }

  /** Starts a call from any thread. The API is null for an inline limit. */
  static CompletableFuture<Decision> submit(
      Cluster cluster, Api api, int op, Requests.Encoder encoder) {
    DecisionCall call = new DecisionCall(cluster, api, op, encoder);
    if (op == Protocol.PEEK || cluster.listener == null) {
      return cluster.submit(call);
    }
    long startedAt = System.nanoTime();
    return cluster
        .submit(call)
        .whenComplete((decision, failure) -> call.notify(outcome(decision, failure), startedAt));
  }

  @Override
  boolean hasDeadline() {
    return true;
  }

  @Override
  Decision decode(Attempt attempt, Frame response, Handle handle) {
    Decision decision = new Decision(cluster, Responses.verdict(response, handle));
    Responses.Summary summary = decision.summary();
    boolean isUncounted = decision.failedOpen() && !decision.local();
    boolean isClusterNode = attempt.connection.greeting().nodeId() != 0;
    if (isUncounted && summary.logIndex() == 0 && fallback == null && isClusterNode) {
      // Another node may have a quorum.
      throw TollkeeperException.unavailable(ErrorCodes.FAILED_OPEN, "the server failed open");
    }
    cluster.leaderSearch.recordDecision(summary);
    if (summary.logIndex() != 0) {
      cluster.outages.endFallback(fallback);
    }
    if (api != null && !isUncounted && summary.policyVersion() != handle.policyVersion()) {
      api.refresh();
    }
    if (decision.failedOpen()) {
      cluster.warnings.warn(
          decision.local() ? Warnings.Topic.LOCAL_FALLBACK : Warnings.Topic.SERVER_FAILED_OPEN,
          "no exact decision was possible for " + Api.nameOf(api));
    } else if (!decision.local() && cluster.outages.fallback() == null) {
      // A request to which no limit applies is decided even without a quorum.
      cluster.warnings.recordDecision(Api.nameOf(api));
    }
    return decision;
  }

  @Override
  void onLateResponse(Frame response, Handle handle) {
    Decision late = new Decision(cluster, Responses.verdict(response, handle));
    // Wait for the call to end, because a retry may return the same permit or reservation.
    result.whenComplete(
        (kept, failure) -> {
          if (kept == null || !Objects.equals(kept.leaseId(), late.leaseId())) {
            late.close();
          }
        });
  }

  private void notify(Outcome outcome, long startedAt) {
    try {
      Duration elapsed = Duration.ofNanos(System.nanoTime() - startedAt);
      cluster.listener.onDecision(Api.nameOf(api), outcome, elapsed);
    } catch (RuntimeException e) {
      cluster.warnings.warn(Warnings.Topic.LISTENER_FAILED, e.toString());
    }
  }

  private static Outcome outcome(Decision decision, Throwable failure) {
    if (failure != null) {
      return switch (Futures.unwrap(failure).kind()) {
        case UNAVAILABLE -> Outcome.UNAVAILABLE;
        case INVALID_REQUEST -> Outcome.INVALID_REQUEST;
        case CONFIGURATION -> Outcome.MISCONFIGURED;
      };
    }
    if (!decision.allowed()) {
      return Outcome.DENIED;
    }
    return decision.failedOpen() ? Outcome.FAILED_OPEN : Outcome.ALLOWED;
  }
}
