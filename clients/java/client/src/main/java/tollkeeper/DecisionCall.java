package tollkeeper;

import java.time.Duration;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import tollkeeper.DecisionListener.Outcome;

/** A CHECK, CHECK_INLINE, PEEK or RESERVE. */
final class DecisionCall extends CounterCall<Decision> {
  /** The check's place in a queue, if the result is a provisional denial. Otherwise null. */
  PermitWait.Place place;

  /** The connection that delivered the result, or null. */
  Connection decidedOn;

  private final Requests.Encoder encoder;
  private final PermitWait wait;
  private final boolean isResumed;

  /** When the result arrived, if the result is a provisional denial. */
  private long queuedAt;

  private DecisionCall(
      Cluster cluster, Api api, int op, Requests.Encoder encoder, PermitWait wait) {
    super(cluster, api, api == null ? Mode.EXACT_FAIL_FAST : Mode.LOCAL_FALLBACK, op, encoder);
    this.encoder = encoder;
    this.wait = wait;
    isResumed = false;
  }

  /** Creates a further attempt of a check that has waited for a permit. */
  DecisionCall(DecisionCall last, long ticket) {
    super(last.cluster, last.api, Mode.EXACT, last.op, Requests.resume(last.encoder, ticket));
    encoder = last.encoder;
    wait = last.wait;
    isResumed = true;
    inheritKey(last);
  }

  /** Starts a call from any thread. The API is null for an inline limit. */
  static CompletableFuture<Decision> submit(
      Cluster cluster, Api api, int op, Requests.Encoder encoder) {
    return submit(cluster, api, op, encoder, null);
  }

  /** Starts a call that continues with the wait after a provisional denial, unless that is null. */
  static CompletableFuture<Decision> submit(
      Cluster cluster, Api api, int op, Requests.Encoder encoder, PermitWait wait) {
    DecisionCall call = new DecisionCall(cluster, api, op, encoder, wait);
    boolean isObserved = op != Protocol.PEEK && cluster.listener != null;
    long startedAt = isObserved ? System.nanoTime() : 0;
    CompletableFuture<Decision> decided =
        wait == null
            ? call.result
            : call.result.thenCompose(
                decision -> call.place == null ? call.result : wait.start(call, decision));
    if (isObserved) {
      decided =
          decided.whenComplete(
              (decision, failure) -> call.notify(outcome(decision, failure), startedAt));
    }
    cluster.submit(call);
    return decided;
  }

  @Override
  boolean hasDeadline() {
    return true;
  }

  /** After an unknown outcome, a new key could charge twice, even though the retry was denied. */
  @Override
  boolean passesKeyOn() {
    return wait != null && place != null && mayBeCharged();
  }

  @Override
  boolean mayReplaceKey() {
    return !isResumed;
  }

  /** Returns null if a standalone server fails open for a resumed check, which is no decision. */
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
    decidedOn = attempt.connection;
    if (summary.has(Protocol.WAITING)) {
      place = new PermitWait.Place(attempt.node, attempt.connection, Responses.ticket(response));
      queuedAt = System.nanoTime();
    } else if (isResumed && decision.failedOpen() && summary.logIndex() == 0) {
      return null;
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
  void onLateResponse(Attempt attempt, Frame response, Handle handle) {
    Decision late = new Decision(cluster, Responses.verdict(response, handle));
    PermitWait.Place latePlace =
        late.summary().has(Protocol.WAITING)
            ? new PermitWait.Place(attempt.node, attempt.connection, Responses.ticket(response))
            : null;
    if (wait != null && late.permit().isPresent()) {
      wait.onLatePermit();
    }
    // Wait for the key's last use, because a retry may return the same permit or reservation.
    result
        .thenCompose(_ -> passesKeyOn() ? wait.result : result)
        .whenComplete(
            (kept, failure) -> {
              if (kept == null || !Objects.equals(kept.leaseId(), late.leaseId())) {
                late.close();
              }
            });
    // A retry may also return the same place.
    result.whenComplete(
        (kept, failure) -> {
          if (latePlace != null && !latePlace.equals(place)) {
            cluster.loop.execute(latePlace::leave);
          }
        });
  }

  private void notify(Outcome outcome, long startedAt) {
    try {
      long endedAt = place == null ? System.nanoTime() : queuedAt;
      Duration elapsed = Duration.ofNanos(endedAt - startedAt);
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
