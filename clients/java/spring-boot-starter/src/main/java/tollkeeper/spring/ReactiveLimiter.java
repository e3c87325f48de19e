package tollkeeper.spring;

import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.TreeSet;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Consumer;
import java.util.function.IntConsumer;
import java.util.function.Supplier;
import org.springframework.core.annotation.AnnotatedElementUtils;
import org.springframework.http.HttpHeaders;
import org.springframework.http.HttpStatusCode;
import org.springframework.http.server.reactive.ServerHttpResponse;
import org.springframework.web.ErrorResponse;
import org.springframework.web.bind.annotation.ResponseStatus;
import org.springframework.web.server.ServerWebExchange;
import reactor.core.Disposable;
import reactor.core.Disposables;
import reactor.core.publisher.Mono;
import reactor.util.context.Context;
import tollkeeper.Admission;
import tollkeeper.Decision;
import tollkeeper.HttpLimiter;
import tollkeeper.Reply;
import tollkeeper.TollkeeperClient;

/** The logic that the filters for WebFlux and Spring Cloud Gateway share. Nothing here blocks. */
public final class ReactiveLimiter {
  /** The default maximum of delayed requests. */
  public static final int DEFAULT_DELAYED_MAX = 10_000;

  /** How long a handler may continue after its caller has left, to produce a status to report. */
  private static final Duration STATUS_WAIT_MAX = Duration.ofSeconds(10);

  /** The status that is reported if there is none by then. nginx uses the same number. */
  private static final int CALLER_LEFT = 499;

  private final HttpLimiter limiter;
  private final ReactiveCallbacks callbacks;

  /** Creates a limiter that denies instead of delaying while {@code delayedMax} requests wait. */
  public ReactiveLimiter(TollkeeperClient client, ReactiveCallbacks callbacks, int delayedMax) {
    this.limiter = new HttpLimiter(client, delayedMax);
    this.callbacks = Objects.requireNonNull(callbacks, "callbacks");
  }

  /**
   * Checks a request, and either sends the denial or subscribes to the handler.
   *
   * @param exchange the request and the response
   * @param handler the rest of the filter chain
   * @param onHandled the action when the handler has completed normally, which must close the
   *     admission once the response has ended. In all other cases this method closes the admission
   * @return the completion of the denial or of the handler
   */
  public Mono<Void> limit(
      ServerWebExchange exchange, Supplier<Mono<Void>> handler, Consumer<Admission> onHandled) {
    if (callbacks.isExempt(exchange)) {
      return handler.get();
    }
    return Mono.zip(
            callbacks.attributes(exchange).defaultIfEmpty(Map.of()),
            callbacks.costs(exchange).defaultIfEmpty(Map.of()))
        .flatMap(
            inputs -> {
              var request = new ReactiveIncomingRequest(exchange);
              var admitted = limiter.admitAsync(request, inputs.getT1(), inputs.getT2());
              // A caller may leave at any moment, also while the admission is being delivered.
              Runnable close = () -> admitted.thenAccept(Admission::close);
              return Mono.fromFuture(admitted, true)
                  .flatMap(admission -> apply(exchange, admission, handler, onHandled))
                  .doOnError(error -> close.run())
                  .doOnCancel(close);
            });
  }

  private Mono<Void> apply(
      ServerWebExchange exchange,
      Admission admission,
      Supplier<Mono<Void>> handler,
      Consumer<Admission> onHandled) {
    admission.decision().ifPresent(made -> exchange.getAttributes().put(Decision.ATTRIBUTE, made));
    ServerHttpResponse response = exchange.getResponse();
    if (!admission.allowed()) {
      return send(admission.denial(decision -> callbacks.onDenied(exchange, decision)), response);
    }
    Mono<Void> served =
        Mono.defer(() -> serve(response, admission, handler))
            .doOnSuccess(unused -> onHandled.accept(admission));
    return admission.delay().isZero() ? served : Mono.delay(admission.delay()).then(served);
  }

  private Mono<Void> serve(
      ServerHttpResponse response, Admission admission, Supplier<Mono<Void>> handler) {
    response.beforeCommit(
        () -> {
          addMissingHeaders(admission.headers(), response.getHeaders());
          return Mono.empty();
        });
    if (!admission.awaitsReport()) {
      return handler.get();
    }
    CompletableFuture<Integer> status = new CompletableFuture<>();
    IntConsumer report =
        code -> {
          admission.report(code);
          status.complete(code);
        };
    response.beforeCommit(
        () -> {
          report.accept(statusOf(response));
          return Mono.empty();
        });
    Mono<Void> reporting =
        Mono.defer(handler)
            .doOnSuccess(unused -> report.accept(statusOf(response)))
            // An error handler commits the response with its own status, unless the caller leaves.
            .doOnError(error -> reportLater(admission, status, statusOf(error)));
    return cancelOnlyAfterStatus(reporting, admission, status);
  }

  /**
   * Delays the handler's cancellation until the status is known. Otherwise, a caller could avoid a
   * limit on failed logins by disconnecting before each response.
   */
  private Mono<Void> cancelOnlyAfterStatus(
      Mono<Void> handler, Admission admission, CompletableFuture<Integer> status) {
    return Mono.create(
        sink -> {
          AtomicBoolean hasLeft = new AtomicBoolean();
          Disposable.Swap subscription = Disposables.swap();
          sink.onCancel(
              () -> {
                hasLeft.set(true);
                reportLater(admission, status, CALLER_LEFT);
                status.thenRun(subscription::dispose);
              });
          Consumer<Throwable> onError =
              error -> {
                if (hasLeft.get()) {
                  limiter.reportAssumed(
                      admission, statusOf(error), "the caller left before " + error.getClass());
                } else {
                  sink.error(error);
                }
              };
          subscription.update(
              handler.subscribe(null, onError, sink::success, Context.of(sink.contextView())));
        });
  }

  /** Reports the fallback status if no other status arrives in time. */
  private void reportLater(Admission admission, CompletableFuture<Integer> status, int fallback) {
    status
        .completeOnTimeout(fallback, STATUS_WAIT_MAX.toMillis(), TimeUnit.MILLISECONDS)
        .thenAccept(code -> limiter.reportAssumed(admission, code, "no status was set in time"));
  }

  private static int statusOf(ServerHttpResponse response) {
    return response.getStatusCode() == null ? 200 : response.getStatusCode().value();
  }

  private static int statusOf(Throwable error) {
    if (error instanceof ErrorResponse known) {
      return known.getStatusCode().value();
    }
    var declared =
        AnnotatedElementUtils.findMergedAnnotation(error.getClass(), ResponseStatus.class);
    return declared == null ? 500 : declared.code().value();
  }

  private static void addMissingHeaders(List<Reply.Header> headers, HttpHeaders to) {
    headers.stream()
        .filter(header -> to.getFirst(header.name()) == null)
        .toList()
        .forEach(header -> to.add(header.name(), header.value()));
  }

  private static Mono<Void> send(Reply reply, ServerHttpResponse response) {
    if (response.isCommitted()) {
      // A retry filter has resubmitted the request after its denial.
      return Mono.empty();
    }
    response.setStatusCode(HttpStatusCode.valueOf(reply.status()));
    Set<String> names = new TreeSet<>(String.CASE_INSENSITIVE_ORDER);
    for (Reply.Header header : reply.headers()) {
      if (names.add(header.name())) {
        response.getHeaders().set(header.name(), header.value());
      } else {
        response.getHeaders().add(header.name(), header.value());
      }
    }
    response.getHeaders().setContentLength(reply.body().length);
    return response.writeWith(Mono.just(response.bufferFactory().wrap(reply.body())));
  }
}
