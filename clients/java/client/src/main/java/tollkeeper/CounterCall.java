package tollkeeper;

import tollkeeper.TollkeeperException.Kind;

/**
 * A call that reads or changes counters. The call fetches the API's handle when necessary, and
 * gives all of its attempts the same idempotency key, so that a retry never charges twice.
 */
abstract class CounterCall<T> extends Call<T> {
  /** The maximum resends per attempt. A restart can invalidate both the handle and the session. */
  private static final int RESENDS_MAX = 2;

  /** The API, or null for an inline limit. */
  final Api api;

  private final Requests.Encoder encoder;
  private Handle handle;
  private Sessions.Key key;
  private boolean hasSentKey;
  private int resends;

  /** The request of the current attempt, unless a response has shown that it had no effect. */
  private Connection.Exchange exchange;

  /** The instance that got the last attempt with an unknown outcome, or null. */
  private String instanceInDoubt;

  CounterCall(Cluster cluster, Api api, Mode mode, int op, Requests.Encoder encoder) {
    super(cluster, mode, op);
    this.api = api;
    this.encoder = encoder;
  }

  /** Decodes a successful response. An exception fails the attempt. */
  abstract T decode(Attempt attempt, Frame response, Handle handle);

  /** Handles a successful response that arrives after its attempt has ended. */
  void onLateResponse(Attempt attempt, Frame response, Handle handle) {}

  /** Returns whether the request needs an idempotency key from a session. */
  boolean needsSession() {
    return op != Protocol.PEEK && op != Protocol.USAGE;
  }

  /** Returns whether the request has a deadline field. */
  boolean hasDeadline() {
    return false;
  }

  /** Returns whether a later call takes over the key, which therefore stays in use. */
  boolean passesKeyOn() {
    return false;
  }

  /** Returns whether a key in doubt may be replaced on a server with different counters. */
  boolean mayReplaceKey() {
    return op != Protocol.ADJUST;
  }

  final boolean mayBeCharged() {
    return instanceInDoubt != null;
  }

  /** Takes over the key that an ended call has kept, if any, and the doubt about its outcome. */
  final void inheritKey(CounterCall<?> previous) {
    key = previous.key;
    hasSentKey = previous.hasSentKey;
    instanceInDoubt = previous.instanceInDoubt;
    previous.key = null;
  }

  @Override
  final void perform(Attempt attempt) {
    resends = 0;
    if (op == Protocol.REPORT || fallback != null || cluster.leaderSearch.draining() == null) {
      handle = currentHandle();
      prepareAndSend(attempt);
    } else {
      attempt.await(cluster.leaderSearch.draining(), () -> perform(attempt));
    }
  }

  @Override
  final boolean recordFailure(Attempt attempt, TollkeeperException failure) {
    boolean isInDoubt =
        exchange != null && exchange.isWritten && ErrorCodes.leavesOutcomeUnknown(failure.code());
    exchange = null;
    if (isInDoubt) {
      instanceInDoubt = attempt.connection.greeting().instance();
    }
    return isInDoubt;
  }

  @Override
  TollkeeperException explain(TollkeeperException failure) {
    // An invalid request must not fail open during an outage.
    Handle known = currentHandle();
    if (failure.kind() == Kind.UNAVAILABLE && known != null) {
      try {
        encoder.encode(known, Requests.Envelope.EMPTY);
      } catch (TollkeeperException invalid) {
        return invalid;
      }
    }
    return failure;
  }

  @Override
  final void cleanUp() {
    if (!passesKeyOn()) {
      freeKey();
    }
  }

  private Handle currentHandle() {
    return api == null ? Handle.INLINE : api.handle();
  }

  private void prepareAndSend(Attempt attempt) {
    if (handle == null) {
      attempt.call(
          Requests.prepare(api.name),
          response -> {
            handle = api.update(response);
            prepareAndSend(attempt);
          });
    } else if (key == null && fallback == null && needsSession()) {
      cluster.sessions.acquire(
          attempt,
          acquired -> {
            key = acquired;
            encodeAndSend(attempt);
          });
    } else {
      encodeAndSend(attempt);
    }
  }

  private void encodeAndSend(Attempt attempt) {
    Frame request = encoder.encode(handle, envelope(attempt));
    // A resumed check is no probe, because NOT_LEADER would cost the check its turn.
    boolean isResumed = (request.flags() & Protocol.RESUMED) != 0;
    if (fallback == null && !isResumed && cluster.leaderSearch.startProbe(attempt.node, op)) {
      send(attempt, request.withFlags(Protocol.NO_FORWARD));
    } else {
      send(attempt, request);
    }
  }

  /** Builds the envelope. A last attempt has no key, unless an earlier one may have charged. */
  private Requests.Envelope envelope(Attempt attempt) {
    int flags =
        (hasDeadline() ? Protocol.DEADLINE : 0) | (fallback != null ? Protocol.LAST_TRY : 0);
    long deadlineNanos = attempt.endsAt - System.nanoTime();
    if (key == null || fallback != null && !mayBeCharged()) {
      return new Requests.Envelope(flags, deadlineNanos, 0, 0);
    }
    if (op == Protocol.CHECK && key.mayForget() && !hasSentKey) {
      flags |= Protocol.MAY_FORGET_ID;
    }
    hasSentKey = true;
    return new Requests.Envelope(
        flags | Protocol.REQUEST_ID, deadlineNanos, key.session().number(), key.sequence());
  }

  private void send(Attempt attempt, Frame request) {
    Handle used = handle;
    exchange =
        attempt.exchange(
            request,
            response -> onResponse(attempt, request, response),
            response -> onLateResponse(attempt, response, used));
  }

  private void onResponse(Attempt attempt, Frame request, Frame response) {
    int code = Responses.errorCode(response);
    if (!ErrorCodes.leavesOutcomeUnknown(code)) {
      exchange = null;
    }
    boolean wasProbe = (request.flags() & Protocol.NO_FORWARD) != 0;
    if (wasProbe && code == ErrorCodes.NOT_LEADER) {
      cluster.leaderSearch.search(attempt.node, Responses.leader(response));
      send(attempt, new Frame(op, request.flags() & ~Protocol.NO_FORWARD, request.body()));
    } else if (code == ErrorCodes.STALE_HANDLE || code == ErrorCodes.UNKNOWN_HANDLE) {
      handle = api == null ? handle : null;
      resend(attempt, response);
    } else if (code == ErrorCodes.UNKNOWN_SESSION || code == ErrorCodes.STALE_SEQUENCE) {
      discardKey(attempt, Responses.error(response));
      resend(attempt, response);
    } else {
      Responses.expect(op, response);
      if (wasProbe) {
        cluster.leaderSearch.recordLeaderResponse();
      }
      succeed(attempt, decode(attempt, response, handle));
    }
  }

  private void resend(Attempt attempt, Frame error) {
    if (++resends > RESENDS_MAX) {
      throw Responses.error(error);
    }
    prepareAndSend(attempt);
  }

  /** Discards a key that the server has rejected, and throws if a new key is not safe. */
  private void discardKey(Attempt attempt, TollkeeperException error) {
    if (key == null) {
      throw TollkeeperException.invalid("another request has used the id: " + error.getMessage());
    }
    cluster.sessions.forget(key.session());
    // A new key could charge twice. Use one only on a server with different counters.
    String instance = attempt.connection.greeting().instance();
    if (mayBeCharged() && (instance.equals(instanceInDoubt) || !mayReplaceKey())) {
      throw TollkeeperException.inDoubt(error);
    }
    freeKey();
  }

  final void freeKey() {
    if (key != null) {
      key.free();
      key = null;
      hasSentKey = false;
    }
  }
}
