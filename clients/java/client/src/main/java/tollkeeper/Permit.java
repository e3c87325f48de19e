package tollkeeper;

import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicBoolean;

/** Units of concurrency limits, which are held until they are released or their lease expires. */
public final class Permit extends LeasedResource implements AutoCloseable {
  /** The minimum renewal interval, so that a very short lease cannot flood the server. */
  private static final long RENEW_AFTER_NANOS_MIN = Duration.ofMillis(5).toNanos();

  private final AtomicBoolean isKeptAlive = new AtomicBoolean();
  private final AtomicBoolean isReleased = new AtomicBoolean();
  private EventLoop.Timer renewal;

  Permit(Cluster cluster, Responses.Lease lease) {
    super(cluster, lease);
  }

  /** Renews the permit in the background after each third of its lease, until it is released. */
  public void keepAlive() {
    if (!isKeptAlive.getAndSet(true)) {
      cluster.loop.execute(() -> scheduleRenewal(System.nanoTime()));
    }
  }

  /** Restarts the lease, and returns its duration, or zero if the permit is no longer held. */
  public Duration renew() {
    return cluster.await(startRenewal());
  }

  /** Does the same as {@link #renew}, without blocking. */
  public CompletableFuture<Duration> renewAsync() {
    return cluster.publish(startRenewal());
  }

  /** Releases the permit, and waits for the server's response. Releasing is idempotent. */
  public void release() {
    cluster.await(startRelease());
  }

  /** Does the same as {@link #release}, without blocking. */
  public CompletableFuture<Void> releaseAsync() {
    return cluster.publish(startRelease());
  }

  /** Releases the permit in the background, and logs any failure. */
  @Override
  public void close() {
    if (!isReleased.get()) {
      cluster.warnings.onFailure(startRelease(), Warnings.Topic.NOT_RELEASED);
    }
  }

  private CompletableFuture<Duration> startRenewal() {
    return IdempotentCall.submit(
        cluster,
        Call.Mode.EXACT,
        Requests.renew(id()),
        response -> Duration.ofNanos(Responses.permitAmount(response)));
  }

  private CompletableFuture<Void> startRelease() {
    if (!isReleased.getAndSet(true) && isKeptAlive.get()) {
      cluster.loop.execute(
          () -> {
            if (renewal != null) {
              renewal.cancel();
            }
          });
    }
    return IdempotentCall.submit(
            cluster, Call.Mode.RELEASE, Requests.release(id()), Responses::permitAmount)
        .thenApply(units -> null);
  }

  private void scheduleRenewal(long previousAt) {
    if (!isReleased.get()) {
      long interval = Math.max(lease().toNanos() / 3, RENEW_AFTER_NANOS_MIN);
      renewal = cluster.loop.schedule(previousAt + interval - System.nanoTime(), this::renewNow);
    }
  }

  private void renewNow() {
    long startedAt = System.nanoTime();
    startRenewal()
        .whenComplete(
            (left, failure) -> {
              if (isReleased.get()) {
                return;
              }
              if (failure == null && left.isZero()) {
                cluster.warnings.warn(Warnings.Topic.NOT_RENEWED, "the lease has expired");
                return;
              }
              if (failure != null) {
                cluster.warnings.warn(Warnings.Topic.NOT_RENEWED, failure.getMessage());
              }
              cluster.loop.execute(() -> scheduleRenewal(startedAt));
            });
  }
}
