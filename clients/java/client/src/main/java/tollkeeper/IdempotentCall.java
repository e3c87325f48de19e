package tollkeeper;

import java.util.concurrent.CompletableFuture;
import java.util.function.Function;

/** A call whose request is safe to send again unchanged, such as a RELEASE or a SETTLE. */
final class IdempotentCall<T> extends Call<T> {
  private final Frame request;
  private final Function<Frame, T> decoder;

  private IdempotentCall(Cluster cluster, Mode mode, Frame request, Function<Frame, T> decoder) {
    super(cluster, mode, request.op());
    this.request = request;
    this.decoder = decoder;
  }

  /** Starts a call from any thread. */
  static <T> CompletableFuture<T> submit(
      Cluster cluster, Mode mode, Frame request, Function<Frame, T> decoder) {
    return cluster.submit(new IdempotentCall<>(cluster, mode, request, decoder));
  }

  @Override
  void perform(Attempt attempt) {
    attempt.call(request, response -> succeed(attempt, decoder.apply(response)));
  }
}
