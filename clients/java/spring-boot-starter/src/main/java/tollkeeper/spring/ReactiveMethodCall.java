package tollkeeper.spring;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicInteger;
import org.springframework.core.ReactiveAdapter;
import org.springframework.core.ReactiveAdapterRegistry;
import reactor.core.publisher.Flux;
import reactor.core.publisher.Mono;
import reactor.core.scheduler.Schedulers;
import tollkeeper.Admission;

/** A call of a {@link RateLimited} method that returns a reactive type. Needs Reactor. */
final class ReactiveMethodCall {
  private final MethodCall call;
  private final ReactiveAdapter adapter;

  ReactiveMethodCall(MethodCall call, Class<?> type) {
    this.call = call;
    adapter = ReactiveAdapterRegistry.getSharedInstance().getAdapter(type);
  }

  /** Excludes subtypes, such as ConnectableFlux, which the adapter cannot create. */
  static boolean isReactive(Class<?> type) {
    ReactiveAdapter adapter = ReactiveAdapterRegistry.getSharedInstance().getAdapter(type);
    return adapter != null && adapter.getReactiveType() == type;
  }

  static boolean mayBlock() {
    return !Schedulers.isInNonBlockingThread();
  }

  /** Returns the result, in the method's return type. */
  Object result() {
    Flux<Object> values = Flux.defer(this::subscribe);
    return adapter.fromPublisher(adapter.isMultiValue() ? values : values.singleOrEmpty());
  }

  private Flux<Object> subscribe() {
    CompletableFuture<Admission> admitted = call.limiter().admitAsync(call.request());
    // A subscriber that cancels after a value has been served, so the value's status is reported.
    AtomicInteger statusIfCancelled = new AtomicInteger(MethodCall.CANCELLED);
    return Mono.fromFuture(admitted, true)
        .flatMapMany(admission -> proceed(admission, statusIfCancelled))
        .doOnCancel(
            () ->
                admitted.thenAccept(
                    admission -> MethodCall.finish(admission, statusIfCancelled.get())));
  }

  private Flux<Object> proceed(Admission admission, AtomicInteger status) {
    Flux<Object> values;
    try {
      Object returned = call.proceed(admission);
      values = returned == null ? Flux.empty() : Flux.from(adapter.toPublisher(returned));
    } catch (Throwable e) {
      values = Flux.error(e);
    }
    return values
        .doOnNext(value -> status.set(MethodCall.statusOf(value, null)))
        .doOnError(error -> MethodCall.finish(admission, MethodCall.statusOf(null, error)))
        .doOnComplete(
            () -> {
              status.compareAndSet(MethodCall.CANCELLED, MethodCall.statusOf(null, null));
              MethodCall.finish(admission, status.get());
            });
  }
}
