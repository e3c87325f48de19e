package tollkeeper;

import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Function;
import java.util.function.IntConsumer;

/**
 * What a filter must do with one request, as {@link HttpLimiter} has determined. Thread-safe.
 *
 * <p>If the request is not {@link #allowed}, send the {@link #denial}. Otherwise wait for the
 * {@link #delay}, add the {@link #headers}, call the application, {@link #report} the status before
 * the caller can see it, and {@link #close} the admission when the response has ended.
 */
public final class Admission implements AutoCloseable {
  private final Decision decision;
  private final Reply denial;
  private final IntConsumer reporter;
  private final Runnable endDelay;
  private final AtomicBoolean isReported = new AtomicBoolean();

  private Admission(Decision decision, Reply denial, IntConsumer reporter, Runnable endDelay) {
    this.decision = decision;
    this.denial = denial;
    this.reporter = reporter;
    this.endDelay = endDelay;
  }

  static Admission unchecked() {
    return failedOpen(null);
  }

  static Admission decided(Decision decision, IntConsumer reporter, Runnable endDelay) {
    return new Admission(
        decision, decision.allowed() ? null : decision.reply(), reporter, endDelay);
  }

  static Admission failedOpen(IntConsumer reporter) {
    return new Admission(null, null, reporter, () -> {});
  }

  /** Returns a rejection whose body reveals nothing about the configuration. */
  static Admission rejected(TollkeeperException.Kind kind, Handle handle) {
    int unavailable = handle == null ? 503 : handle.deniedStatus();
    Reply reply =
        switch (kind) {
          case INVALID_REQUEST -> text(400, "Bad Request");
          case CONFIGURATION -> text(500, "Internal Server Error");
          case UNAVAILABLE -> text(unavailable, "Try again later");
        };
    List<Reply.Header> headers = handle == null ? List.of() : handle.staticHeaders();
    return new Admission(null, reply.withDefaultHeaders(headers), null, () -> {});
  }

  /** Returns whether to call the application. */
  public boolean allowed() {
    return denial == null;
  }

  /** Returns the decision, if a server made one. */
  public Optional<Decision> decision() {
    return Optional.ofNullable(decision);
  }

  /**
   * Returns the response to a request that is not allowed. If a limit or rule denied the request,
   * the callback may return a replacement, to which the policy's headers are added.
   */
  public Reply denial(Function<Decision, Optional<Reply>> onDenied) {
    if (allowed()) {
      throw new IllegalStateException("the request is allowed");
    }
    return decision()
        .flatMap(onDenied)
        .map(own -> own.withDefaultHeaders(denial.headers()))
        .orElse(denial);
  }

  /** Returns how long to wait before calling the application. */
  public Duration delay() {
    return decision == null ? Duration.ZERO : decision.delay();
  }

  /** Returns the policy's headers. A header that the application sets takes precedence. */
  public List<Reply.Header> headers() {
    return decision == null ? List.of() : decision.reply().headers();
  }

  /** Returns whether the policy counts reports, and none has been sent for this request. */
  public boolean awaitsReport() {
    return reporter != null && !isReported.get();
  }

  /** Reports the response's status in the background, if {@link #awaitsReport} is true. */
  public void report(int status) {
    if (reporter != null && !isReported.getAndSet(true)) {
      reporter.accept(status);
    }
  }

  /** Releases the request's permit in the background. Closing is idempotent. */
  @Override
  public void close() {
    endDelay.run();
    decision().ifPresent(Decision::close);
  }

  private static Reply text(int status, String line) {
    return Reply.of(status, "text/plain; charset=utf-8", line + "\n");
  }
}
