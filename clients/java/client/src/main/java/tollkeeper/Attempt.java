package tollkeeper;

import java.util.function.Consumer;

/**
 * A sequence of steps on one connection, with one timeout. The attempt ends when a step calls
 * {@link #succeed} or throws, when the connection fails, or when the timeout expires.
 */
final class Attempt {
  final Node node;
  final Connection connection;
  final long startedAt = System.nanoTime();
  final long endsAt;

  private final Cluster cluster;
  private Consumer<TollkeeperException> onResult;
  private EventLoop.Timer timer;
  private Runnable abandonWait;
  private Runnable onEnd;
  private TollkeeperException forbidden;
  private boolean hasEnded;

  Attempt(Cluster cluster, Node node, long withinNanos) {
    this(cluster, node, node.connection(), withinNanos);
  }

  Attempt(Cluster cluster, Node node, Connection connection, long withinNanos) {
    this.cluster = cluster;
    this.node = node;
    this.connection = connection;
    endsAt = startedAt + withinNanos;
  }

  /** Runs the first step after the handshake. The result is null for a success. */
  void start(Runnable firstStep, Consumer<TollkeeperException> onResult) {
    this.onResult = onResult;
    timer = cluster.loop.schedule(endsAt - startedAt, this::timeOut);
    Runnable connected =
        () -> {
          if (connection.failure() != null) {
            end(connection.failure());
          } else {
            firstStep.run();
          }
        };
    if (connection.greeting() == null && connection.failure() == null) {
      await(connection.handshakeEnded, connected);
    } else {
      step(connected);
    }
  }

  void succeed() {
    end(null);
  }

  /** Registers a task that runs after the result has been handled. */
  void onEnd(Runnable task) {
    onEnd = task;
  }

  void await(Signal signal, Runnable nextStep) {
    Runnable waiter = () -> step(nextStep);
    abandonWait = () -> signal.remove(waiter);
    signal.add(waiter);
  }

  /** Sends a request. An error response ends the attempt. */
  void call(Frame request, Consumer<Frame> nextStep) {
    exchange(request, response -> nextStep.accept(Responses.expect(request.op(), response)), null);
  }

  /**
   * Sends a request, and passes any response to the next step. A successful response that arrives
   * after the timeout goes to onLate, which may be null.
   */
  Connection.Exchange exchange(Frame request, Consumer<Frame> nextStep, Consumer<Frame> onLate) {
    var exchange =
        new Connection.Exchange(
            request,
            (response, failure) -> {
              if (failure != null) {
                end(failure);
              } else {
                step(() -> nextStep.accept(response));
              }
            });
    abandonWait = () -> abandon(exchange, onLate);
    connection.send(exchange);
    return exchange;
  }

  /** Returns whether another node would fail in the same way, because the request is at fault. */
  boolean isFinal(TollkeeperException failure) {
    return switch (failure.kind()) {
      case CONFIGURATION -> connection.greeting() != null && failure != connection.failure();
      case INVALID_REQUEST -> true;
      case UNAVAILABLE ->
          failure.code() == ErrorCodes.IN_DOUBT
              || failure.code() == ErrorCodes.TABLE_FULL
              || failure.code() == ErrorCodes.RESERVATION_ENDED;
    };
  }

  /** Returns whether the node cannot make an exact decision, but offers local fallback. */
  boolean offersLocalFallback(TollkeeperException failure) {
    return switch (failure.code()) {
      case ErrorCodes.NO_QUORUM,
          ErrorCodes.OVERLOADED,
          ErrorCodes.UNKNOWN_OUTCOME,
          ErrorCodes.FAILED_OPEN ->
          connection.greeting() != null && connection.greeting().offersLocalFallback();
      default -> false;
    };
  }

  private void step(Runnable step) {
    if (hasEnded) {
      return;
    }
    abandonWait = null;
    try {
      step.run();
    } catch (TollkeeperException e) {
      if (e.code() == ErrorCodes.FORBIDDEN) {
        // When a token is replaced, its connections stay open but lose their permissions.
        forbidden = e;
        await(
            connection.compareCredentials(),
            () -> end(connection.hasStaleCredentials() ? connection.failure() : e));
      } else {
        end(e);
      }
    } catch (RuntimeException bug) {
      Warnings.logBug(bug);
      end(Futures.unwrap(bug));
    }
  }

  private void timeOut() {
    if (abandonWait != null) {
      abandonWait.run();
    }
    // A server delays each handshake after a wrong token. That delay must not look like an outage,
    // because the client would fail open.
    if (connection.greeting() == null && node.rejection != null) {
      end(node.rejection);
    } else if (forbidden != null) {
      end(forbidden);
    } else {
      end(TollkeeperException.unavailable(ErrorCodes.NO_RESPONSE, "no response in time"));
    }
  }

  private void end(TollkeeperException failure) {
    if (hasEnded) {
      return;
    }
    hasEnded = true;
    timer.cancel();
    onResult.accept(failure);
    if (onEnd != null) {
      onEnd.run();
    }
  }

  private void abandon(Connection.Exchange exchange, Consumer<Frame> onLate) {
    if (exchange.isWritten) {
      awaitLateResponse(exchange, onLate);
    } else {
      connection.withdraw(exchange);
    }
    retireIfSilentSince(startedAt);
  }

  /**
   * Keeps watching a node that has an abandoned request. If the node hangs while the connection is
   * at its in-flight maximum, no later request could detect the hang.
   */
  private void awaitLateResponse(Connection.Exchange exchange, Consumer<Frame> onLate) {
    long since = System.nanoTime();
    EventLoop.Timer watch =
        cluster.loop.schedule(
            cluster.timeoutNanos / 3,
            () -> {
              awaitLateResponse(exchange, onLate);
              retireIfSilentSince(since);
            });
    exchange.callback =
        (response, failure) -> {
          watch.cancel();
          boolean isSuccess =
              response != null && response.op() == (exchange.request.op() | Protocol.RESPONSE);
          if (isSuccess && onLate != null) {
            onLate.accept(response);
          }
        };
  }

  /** Fails over from a node that may have disappeared without closing the connection. */
  private void retireIfSilentSince(long since) {
    if (connection.failure() == null
        && connection.heardAt() - since < 0
        && System.nanoTime() - since >= cluster.timeoutNanos / 4) {
      cluster.failOverFrom(node);
      connection.retire(TollkeeperException.unavailable("the node does not respond"));
    }
  }
}
