package tollkeeper.spring;

import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.TreeSet;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;
import java.util.function.Supplier;
import org.springframework.http.HttpHeaders;
import org.springframework.http.HttpStatusCode;
import org.springframework.http.server.reactive.ServerHttpResponse;
import org.springframework.web.server.ServerWebExchange;
import reactor.core.publisher.Mono;
import tollkeeper.Admission;
import tollkeeper.Decision;
import tollkeeper.HttpLimiter;
import tollkeeper.Reply;
import tollkeeper.TollkeeperClient;

/** The logic that the filters for WebFlux and Spring Cloud Gateway share. Nothing here blocks. */
public final class ReactiveLimiter {
  /** The default maximum of delayed requests. */
  public static final int DEFAULT_DELAYED_MAX = 10_000;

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
   * @param onHandled the action when the request has been handled normally, which must close the
   *     admission once the response has ended. In all other cases this method closes the admission
   * @return the completion of the denial or of the handler
   */
  public Mono<Void> limit(
      ServerWebExchange exchange, Supplier<Mono<Void>> handler, Consumer<Admission> onHandled) {
    return ResponseTracker.track(
        exchange,
        tracker ->
            check(exchange, tracker, onHandled).flatMap(check -> check.enforce(exchange, handler)));
  }

  /**
   * Starts a request's check, for a filter that the request may pass several times. The tracker
   * reports the status and closes the admission.
   */
  public Mono<Check> check(ServerWebExchange exchange, ResponseTracker tracker) {
    return check(exchange, tracker, Admission::close);
  }

  private Mono<Check> check(
      ServerWebExchange exchange, ResponseTracker tracker, Consumer<Admission> onHandled) {
    if (callbacks.isExempt(exchange)) {
      return Mono.just((current, handler) -> handler.get());
    }
    return Mono.zip(
            callbacks.attributes(exchange).defaultIfEmpty(Map.of()),
            callbacks.costs(exchange).defaultIfEmpty(Map.of()))
        .map(
            inputs -> {
              var request = new ReactiveIncomingRequest(exchange);
              var admitted =
                  limiter.admitAsync(request, inputs.getT1(), inputs.getT2(), tracker.ended());
              var result =
                  tracker
                      .add(limiter, admitted, onHandled)
                      .thenApply(admission -> publish(exchange, admission));
              addHeadersAtCommit(exchange.getResponse(), admitted);
              return (current, handler) ->
                  Mono.fromFuture(result, true)
                      .flatMap(arrived -> apply(current, tracker, arrived, handler));
            });
  }

  /** A request's check, whose decision may still be in flight. */
  public interface Check {
    /**
     * Waits for the decision and its delay, and either sends the denial or subscribes to the
     * handler. Calling this method again does not charge the request again.
     */
    Mono<Void> enforce(ServerWebExchange exchange, Supplier<Mono<Void>> handler);
  }

  /** An admission, and the {@link System#nanoTime} at which its delay ends. */
  private record Result(Admission admission, long startsAt) {}

  private static Result publish(ServerWebExchange exchange, Admission admission) {
    admission.decision().ifPresent(made -> exchange.getAttributes().put(Decision.ATTRIBUTE, made));
    return new Result(admission, System.nanoTime() + admission.delay().toNanos());
  }

  private Mono<Void> apply(
      ServerWebExchange exchange,
      ResponseTracker tracker,
      Result result,
      Supplier<Mono<Void>> handler) {
    Admission admission = result.admission();
    if (!admission.allowed()) {
      Reply denial = admission.denial(decision -> callbacks.onDenied(exchange, decision));
      return send(denial, exchange.getResponse());
    }
    Mono<Void> served = Mono.defer(() -> tracker.serve(admission, handler));
    long delayNanos = result.startsAt() - System.nanoTime();
    return delayNanos <= 0 ? served : Mono.delay(Duration.ofNanos(delayNanos)).then(served);
  }

  private static void addHeadersAtCommit(
      ServerHttpResponse response, CompletableFuture<Admission> admitted) {
    response.beforeCommit(
        () -> {
          Admission admission = admitted.getNow(null);
          if (admission != null && admission.allowed()) {
            addMissingHeaders(admission.headers(), response.getHeaders());
          }
          return Mono.empty();
        });
  }

  private static void addMissingHeaders(List<Reply.Header> headers, HttpHeaders to) {
    headers.stream()
        .filter(header -> to.getFirst(header.name()) == null)
        .toList()
        .forEach(header -> to.add(header.name(), header.value()));
  }

  static Mono<Void> send(Reply reply, ServerHttpResponse response) {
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
