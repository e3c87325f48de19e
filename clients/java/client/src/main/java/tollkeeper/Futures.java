package tollkeeper;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executor;
import java.util.concurrent.RejectedExecutionException;
import java.util.function.Consumer;

/** Helpers for the futures of calls. Thread-safe. */
final class Futures {
  private Futures() {}

  /** Returns the exception that failed a future, without the wrapper of a dependent stage. */
  static TollkeeperException unwrap(Throwable failure) {
    boolean isWrapper =
        failure instanceof CompletionException || failure instanceof ExecutionException;
    Throwable cause = isWrapper ? failure.getCause() : failure;
    if (cause instanceof TollkeeperException own) {
      return own;
    }
    return new TollkeeperException(
        TollkeeperException.Kind.UNAVAILABLE, 0, String.valueOf(cause), cause);
  }

  /** Blocks until a call ends. If the thread is interrupted, the call's result is discarded. */
  static <T> T await(CompletableFuture<T> call, Consumer<T> discard) {
    try {
      return call.get();
    } catch (InterruptedException e) {
      Thread.currentThread().interrupt();
      call.thenAccept(discard);
      throw TollkeeperException.unavailable("the thread was interrupted");
    } catch (ExecutionException e) {
      // The copy has the caller's stack trace.
      TollkeeperException failure = unwrap(e);
      throw failure.withMessage(failure.getMessage());
    }
  }

  /**
   * Returns a future that completes on the executor, so that application code cannot stall the I/O
   * thread. If the application cancels or completes that future, the call's result is discarded.
   */
  static <T> CompletableFuture<T> publish(
      CompletableFuture<T> call, Executor executor, Consumer<T> discard) {
    CompletableFuture<T> published = new CompletableFuture<>();
    call.whenComplete(
        (value, failure) -> {
          Runnable complete =
              () -> {
                if (failure != null) {
                  published.completeExceptionally(unwrap(failure));
                } else if (!published.complete(value)) {
                  discard.accept(value);
                }
              };
          try {
            executor.execute(complete);
          } catch (RejectedExecutionException e) {
            complete.run();
          }
        });
    return published;
  }
}
