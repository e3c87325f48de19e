package tollkeeper;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Function;

/** One API or class of the policy: its cached handle, and the calls that use it. Thread-safe. */
final class Api {
  private static final int DECISION_FLAGS = Protocol.NUMBERS | Protocol.RENDERED;

  final String name;

  private final Cluster cluster;
  private final AtomicBoolean isRefreshing = new AtomicBoolean();
  private volatile Handle handle;

  Api(Cluster cluster, String name) {
    this.cluster = cluster;
    this.name = name;
  }

  /** Returns the name for logs and metrics. The API is null for an inline limit. */
  static String nameOf(Api api) {
    return api == null ? "inline" : api.name;
  }

  static String requireValidName(String name) {
    for (String part : name.split("/", 2)) {
      if (part.isEmpty() || part.getBytes(UTF_8).length > Protocol.NAME_BYTES_MAX) {
        throw new IllegalArgumentException(
            "the API must be NAME or NAME/CLASS, each of 1 to 64 bytes, but is \"" + name + "\"");
      }
    }
    return name;
  }

  /** Returns the handle, or null until a server has responded. */
  Handle handle() {
    return handle;
  }

  Handle update(Frame prepareResponse) {
    Handle updated = Responses.handle(prepareResponse);
    handle = updated;
    return updated;
  }

  CompletableFuture<Handle> prepare() {
    return IdempotentCall.submit(
        cluster, Call.Mode.LOCAL_FALLBACK, Requests.prepare(name), this::update);
  }

  /**
   * Fetches the handle in the background. A new policy can change when_unavailable, or start to
   * count reports, without invalidating the old handle.
   */
  void refresh() {
    if (isRefreshing.compareAndSet(false, true)) {
      prepare()
          .whenComplete(
              (updated, failure) -> {
                isRefreshing.set(false);
                if (failure != null && !cluster.isClosed()) {
                  String reason = name + ": " + Futures.unwrap(failure).getMessage();
                  cluster.warnings.warn(Warnings.Topic.NOT_PREPARED, reason);
                }
              });
    }
  }

  /** Starts a CHECK. The wait is null if the check can be neither delayed nor queued. */
  CompletableFuture<Decision> check(Values values, Map<String, Long> costs, PermitWait wait) {
    Requests.Encoder encoder = encoder(Protocol.CHECK, values, costs, wait != null);
    return DecisionCall.submit(cluster, this, Protocol.CHECK, encoder, wait);
  }

  CompletableFuture<Decision> peek(Values values, Map<String, Long> costs, boolean canWait) {
    Requests.Encoder encoder = encoder(Protocol.PEEK, values, costs, canWait);
    return DecisionCall.submit(cluster, this, Protocol.PEEK, encoder);
  }

  CompletableFuture<Decision> reserve(Request request, ReserveOptions options) {
    Requests.Encoder encoder = Requests.reserve(DECISION_FLAGS, request, options);
    return DecisionCall.submit(cluster, this, Protocol.RESERVE, encoder)
        .thenApply(
            decision -> {
              decision.reservation().ifPresent(made -> made.knownMeters(request.costs()));
              decision.reservation().ifPresent(made -> made.knownMeters(options.atLeast()));
              return decision;
            });
  }

  CompletableFuture<Integer> report(Values values, Map<String, Long> costs) {
    Requests.Encoder encoder = Requests.check(Protocol.REPORT, 0, values, costs);
    return submit(Call.Mode.LOCAL_FALLBACK, Protocol.REPORT, encoder, Responses::counters);
  }

  CompletableFuture<String> usage(Values values) {
    Requests.Encoder encoder = Requests.check(Protocol.USAGE, 0, values, Map.of());
    return submit(Call.Mode.LOCAL_FALLBACK, Protocol.USAGE, encoder, Responses::usage);
  }

  CompletableFuture<Integer> reset(Values values, String limit) {
    Requests.Encoder encoder = Requests.set(values, 0, limit);
    return submit(Call.Mode.EXACT, Protocol.SET, encoder, Responses::counters);
  }

  CompletableFuture<Integer> adjust(Values values, Adjustment adjustment) {
    Requests.Encoder encoder = Requests.adjust(values, adjustment);
    return cluster.submit(
        new CounterCall<Integer>(cluster, this, Call.Mode.EXACT, Protocol.ADJUST, encoder) {
          @Override
          Integer decode(Attempt attempt, Frame response, Handle used) {
            return Responses.counters(response);
          }

          @Override
          boolean needsSession() {
            return !adjustment.hasRequestId();
          }

          @Override
          TollkeeperException explain(TollkeeperException failure) {
            // Any other kind would tell the caller that nothing has changed.
            return mayBeCharged() ? TollkeeperException.inDoubt(failure) : super.explain(failure);
          }
        });
  }

  private static Requests.Encoder encoder(
      int op, Values values, Map<String, Long> costs, boolean canWait) {
    return Requests.check(op, DECISION_FLAGS | (canWait ? Protocol.CAN_WAIT : 0), values, costs);
  }

  private <T> CompletableFuture<T> submit(
      Call.Mode mode, int op, Requests.Encoder encoder, Function<Frame, T> decoder) {
    return cluster.submit(
        new CounterCall<T>(cluster, this, mode, op, encoder) {
          @Override
          T decode(Attempt attempt, Frame response, Handle used) {
            return decoder.apply(response);
          }
        });
  }
}
