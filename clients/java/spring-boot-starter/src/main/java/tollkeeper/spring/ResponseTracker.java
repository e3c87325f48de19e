package tollkeeper.spring;

import java.time.Duration;
import java.util.OptionalInt;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.TimeUnit;
import java.util.function.Consumer;
import java.util.function.Function;
import java.util.function.Supplier;
import org.springframework.core.annotation.AnnotatedElementUtils;
import org.springframework.http.HttpStatusCode;
import org.springframework.web.ErrorResponse;
import org.springframework.web.bind.annotation.ResponseStatus;
import org.springframework.web.server.ServerWebExchange;
import reactor.core.Disposable;
import reactor.core.Disposables;
import reactor.core.publisher.Mono;
import reactor.core.publisher.MonoSink;
import tollkeeper.Admission;
import tollkeeper.HttpLimiter;

/**
 * The observer of one request's response, which reports the status and releases the permits.
 *
 * <p>A limiter in the middle of a filter chain cannot tell how a request ends, because an earlier
 * filter may cancel the limiter, run it again or replace its response. So all limiters of a request
 * share the tracker of the outermost filter that calls {@link #track}. Thread-safe.
 */
public final class ResponseTracker {
  private static final String ATTRIBUTE = "tollkeeper.responseTracker";

  /** How long a handler may continue after its caller has left, to produce a status to report. */
  private static final Duration STATUS_WAIT_MAX = Duration.ofSeconds(10);

  /** The status of a request that ends without one. nginx uses the same number. */
  private static final int CALLER_LEFT = 499;

  private static final int OK = 200;
  private static final int SWITCHING_PROTOCOLS = 101;

  /** A status to report. The reason is null unless the status is assumed. */
  private record Status(int code, String reason) {}

  private enum Outcome {
    HANDLED,
    ABORTED
  }

  private final ServerWebExchange exchange;
  private final CompletableFuture<Status> status = new CompletableFuture<>();
  private final CompletableFuture<Outcome> outcome = new CompletableFuture<>();
  private volatile Supplier<OptionalInt> successStatus = () -> OptionalInt.of(OK);

  /** The caller's connection, or null before the first check. */
  private volatile CallerConnection connection;

  /** Whether a limiter that reports statuses has called its handler. */
  private volatile boolean awaitsStatus;

  /** The status of a handler that has completed, which earlier filters may still replace. */
  private volatile Integer handlerStatus;

  private volatile boolean hasCallerLeft;

  private ResponseTracker(ServerWebExchange exchange) {
    this.exchange = exchange;
  }

  /** Runs the handler with the request's tracker, which is created if the request has none. */
  public static Mono<Void> track(
      ServerWebExchange exchange, Function<ResponseTracker, Mono<Void>> handler) {
    return Mono.defer(
        () -> {
          if (exchange.getAttribute(ATTRIBUTE) instanceof ResponseTracker outer) {
            return handler.apply(outer);
          }
          var tracker = new ResponseTracker(exchange);
          exchange.getAttributes().put(ATTRIBUTE, tracker);
          return Mono.create(sink -> tracker.run(Mono.defer(() -> handler.apply(tracker)), sink));
        });
  }

  /**
   * Sets the source of the status to report instead of 200, for a protocol that has its own
   * statuses. The source returns an empty result until that status has arrived.
   */
  public void translateSuccess(Supplier<OptionalInt> source) {
    successStatus = source;
  }

  /** Returns a stage that completes when the request ends, even by cancellation. */
  CompletionStage<?> ended() {
    return outcome;
  }

  /** Takes over a check. The returned future completes once the admission is tracked. */
  CompletableFuture<Admission> add(
      HttpLimiter limiter, CompletableFuture<Admission> admitted, Consumer<Admission> onHandled) {
    if (connection == null) {
      connection = CallerConnection.find(exchange.getResponse());
      exchange.getResponse().beforeCommit(() -> Mono.fromRunnable(this::handleCommit));
    }
    return admitted.thenApply(
        admission -> {
          if (admission.allowed()) {
            status.thenAccept(known -> report(limiter, admission, known));
            Consumer<Admission> onAborted = Admission::close;
            outcome.thenAccept(
                ended -> (ended == Outcome.HANDLED ? onHandled : onAborted).accept(admission));
          }
          return admission;
        });
  }

  /** Calls the handler of an allowed request. */
  Mono<Void> serve(Admission admission, Supplier<Mono<Void>> handler) {
    // Reactor Netty can drop a WebSocket's first message if another thread accepts the handshake.
    Mono<Void> served =
        requestsUpgrade() ? connection.onEventLoop(Mono.defer(handler)) : Mono.defer(handler);
    if (!admission.awaitsReport()) {
      return served;
    }
    awaitsStatus = true;
    handlerStatus = null;
    return served.doOnSuccess(
        _ -> {
          int code = finalStatus();
          handlerStatus = code;
          if (hasCallerLeft) {
            setStatus(code);
          }
        });
  }

  private void run(Mono<Void> handler, MonoSink<Void> sink) {
    Disposable.Swap subscription = Disposables.swap();
    sink.onCancel(() -> handleCancel(subscription));
    subscription.update(
        handler
            .doOnSuccess(_ -> handleSuccess(sink))
            .doOnError(error -> handleError(error, sink))
            .onErrorComplete()
            .contextWrite(sink.contextView())
            .subscribe());
  }

  private void handleCommit() {
    if (outcome.isDone()) {
      setStatus(finalStatus());
    } else if (httpStatus() != OK || !requestsUpgrade()) {
      // Spring commits a WebSocket's handshake as a 200, which the server then replaces.
      knownStatus().ifPresent(this::setStatus);
    }
  }

  private void handleSuccess(MonoSink<Void> sink) {
    detach();
    if (connection != null) {
      setStatus(finalStatus());
    }
    if (connection != null && connection.isWebSocket()) {
      connection.onClose(() -> outcome.complete(Outcome.HANDLED));
    } else {
      outcome.complete(Outcome.HANDLED);
    }
    sink.success();
  }

  private void handleError(Throwable error, MonoSink<Void> sink) {
    detach();
    if (awaitsStatus) {
      if (exchange.getResponse().isCommitted()) {
        setStatus(finalStatus());
      } else if (hasCallerLeft) {
        status.complete(new Status(statusOf(error), "the caller left before " + error.getClass()));
      } else {
        // An error handler commits the response with its own status, unless the caller leaves.
        assumeLater(statusOf(error));
      }
    }
    if (outcome.complete(Outcome.ABORTED)) {
      sink.error(error);
    }
  }

  /**
   * Cancels the handler. If the caller has left, that waits until the status is known. Otherwise,
   * a caller could avoid a limit on failed logins by disconnecting before each response.
   */
  private void handleCancel(Disposable handler) {
    if (awaitsStatus && exchange.getResponse().isCommitted()) {
      setStatus(finalStatus());
    }
    outcome.complete(Outcome.ABORTED);
    if (awaitsStatus) {
      assumeLater(CALLER_LEFT);
    }
    if (!awaitsStatus || connection.isKnownToBeOpen()) {
      // An earlier filter may now send its own response, which the handler must not touch.
      detach();
      handler.dispose();
      return;
    }
    hasCallerLeft = true;
    Integer code = handlerStatus;
    if (code != null) {
      setStatus(code);
    }
    status.thenRun(handler::dispose);
  }

  /** Lets an earlier filter that resubmits the request start with a new tracker. */
  private void detach() {
    exchange.getAttributes().remove(ATTRIBUTE, this);
  }

  private void setStatus(int code) {
    status.complete(new Status(code, null));
  }

  private void assumeLater(int code) {
    var assumed = new Status(code, "no status was set in time");
    status.completeOnTimeout(assumed, STATUS_WAIT_MAX.toMillis(), TimeUnit.MILLISECONDS);
  }

  private int finalStatus() {
    return requestsUpgrade() && connection.isWebSocket()
        ? SWITCHING_PROTOCOLS
        : knownStatus().orElse(CALLER_LEFT);
  }

  private OptionalInt knownStatus() {
    int code = httpStatus();
    return code == OK ? successStatus.get() : OptionalInt.of(code);
  }

  private int httpStatus() {
    HttpStatusCode code = exchange.getResponse().getStatusCode();
    return code == null ? OK : code.value();
  }

  private boolean requestsUpgrade() {
    return "websocket".equalsIgnoreCase(exchange.getRequest().getHeaders().getUpgrade());
  }

  private static void report(HttpLimiter limiter, Admission admission, Status status) {
    if (status.reason() == null) {
      admission.report(status.code());
    } else {
      limiter.reportAssumed(admission, status.code(), status.reason());
    }
  }

  private static int statusOf(Throwable error) {
    if (error instanceof ErrorResponse known) {
      return known.getStatusCode().value();
    }
    var declared =
        AnnotatedElementUtils.findMergedAnnotation(error.getClass(), ResponseStatus.class);
    return declared == null ? 500 : declared.code().value();
  }
}
