package tollkeeper;

import java.time.Duration;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.SequencedSet;
import java.util.concurrent.CompletableFuture;

/**
 * The queue of settlements and cancellations that got no response, which are retried one at a time.
 * A retry never charges twice, because the server closes a reservation only once. Thread-safe.
 */
final class Settlements {
  private static final int PENDING_MAX = 10_000;
  private static final long PAUSE_NANOS = Duration.ofMillis(250).toNanos();

  /** A reservation's maximum lifetime, plus the grace period for late settlements. */
  private static final long RETRY_NANOS_MAX = Protocol.LEASE_MAX.plusMinutes(10).toNanos();

  /** A SETTLE or CANCEL, with the command by which an operator can send it again. */
  record Settlement(Frame request, String command, long startedAt) {}

  private final Cluster cluster;
  private final SequencedSet<Settlement> pending = new LinkedHashSet<>();
  private boolean isRetrying;
  private boolean isClosed;

  Settlements(Cluster cluster) {
    this.cluster = cluster;
  }

  static boolean mustRetry(Throwable failure) {
    return Futures.unwrap(failure).kind() == TollkeeperException.Kind.UNAVAILABLE;
  }

  /** Sends a settlement, and queues the settlement if no response arrives. */
  CompletableFuture<Receipt> send(Settlement settlement) {
    return call(settlement)
        .whenComplete(
            (receipt, failure) -> {
              if (failure == null) {
                remove(settlement);
              } else if (mustRetry(failure)) {
                enqueue(settlement, failure);
              }
            });
  }

  synchronized boolean isEmpty() {
    return pending.isEmpty();
  }

  synchronized void close() {
    isClosed = true;
    pending.forEach(settlement -> giveUp(settlement, "the client is closed"));
    pending.clear();
  }

  private CompletableFuture<Receipt> call(Settlement settlement) {
    return IdempotentCall.submit(
        cluster,
        Call.Mode.EXACT,
        settlement.request(),
        response -> Responses.receipt(response, List.of()));
  }

  private synchronized void enqueue(Settlement settlement, Throwable failure) {
    if (pending.contains(settlement)) {
      return;
    }
    if (isClosed) {
      giveUp(settlement, "the client is closed");
    } else if (pending.size() >= PENDING_MAX) {
      giveUp(settlement, PENDING_MAX + " settlements are already pending");
    } else {
      cluster.warnings.warn(Warnings.Topic.NOT_SETTLED, Futures.unwrap(failure).getMessage());
      pending.add(settlement);
      if (!isRetrying) {
        isRetrying = true;
        retryAfter(PAUSE_NANOS);
      }
    }
  }

  private synchronized boolean remove(Settlement settlement) {
    return pending.remove(settlement);
  }

  /** Returns the first settlement or null, and rotates the queue against head-of-line blocking. */
  private synchronized Settlement next() {
    if (pending.isEmpty()) {
      isRetrying = false;
      return null;
    }
    Settlement first = pending.getFirst();
    pending.addLast(first);
    return first;
  }

  private void retryAfter(long nanos) {
    cluster.loop.execute(() -> cluster.loop.schedule(nanos, this::retryNext));
  }

  private void retryNext() {
    Settlement settlement = next();
    if (settlement == null) {
      return;
    }
    if (System.nanoTime() - settlement.startedAt() >= RETRY_NANOS_MAX) {
      finish(settlement, "no server responded in time");
      return;
    }
    call(settlement)
        .whenComplete(
            (receipt, failure) -> {
              if (failure != null && mustRetry(failure)) {
                retryAfter(PAUSE_NANOS);
              } else if (failure != null) {
                finish(settlement, Futures.unwrap(failure).getMessage());
              } else if (receipt.state() == Receipt.State.UNKNOWN) {
                finish(
                    settlement,
                    "either an earlier try has counted, or the server forgot the reservation");
              } else {
                finish(settlement, null);
              }
            });
  }

  private void finish(Settlement settlement, String problem) {
    if (remove(settlement) && problem != null) {
      giveUp(settlement, problem);
    }
    retryAfter(0);
  }

  private static void giveUp(Settlement settlement, String reason) {
    Warnings.log(
        "stopped sending `" + settlement.command() + "`, which may have counted: " + reason);
  }
}
