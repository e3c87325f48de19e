package tollkeeper;

import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicReference;

/**
 * Units that are set aside for a request whose actual costs are not known yet.
 *
 * <p>Only the first settlement or cancellation takes effect, and later calls repeat it. If that
 * call gets no response, it fails, but the client keeps retrying in the background.
 */
public final class Reservation extends LeasedResource implements AutoCloseable {
  private final AtomicReference<Settlements.Settlement> ending = new AtomicReference<>();

  Reservation(Cluster cluster, Responses.Lease lease) {
    super(cluster, lease);
  }

  /** Returns the units per meter that the decision granted. */
  public Map<String, Long> granted() {
    return lease.granted();
  }

  /** Restarts the lease, and raises each given meter to a new total, which is not an increment. */
  public Receipt prolong(Map<String, Long> totals, ReserveOptions options) {
    return cluster.await(startProlong(totals, options));
  }

  /** Does the same as {@link #prolong}, without blocking. */
  public CompletableFuture<Receipt> prolongAsync(Map<String, Long> totals, ReserveOptions options) {
    return cluster.publish(startProlong(totals, options));
  }

  /** Finalizes the reservation with the actual costs. An omitted meter costs what was reserved. */
  public Receipt settle(Map<String, Long> costs) {
    return cluster.await(startSettle(costs));
  }

  /** Does the same as {@link #settle}, without blocking. */
  public CompletableFuture<Receipt> settleAsync(Map<String, Long> costs) {
    return cluster.publish(startSettle(costs));
  }

  /** Ends the reservation, and refunds its units. */
  public Receipt cancel() {
    return cluster.await(startCancel());
  }

  /** Does the same as {@link #cancel}, without blocking. */
  public CompletableFuture<Receipt> cancelAsync() {
    return cluster.publish(startCancel());
  }

  /** Cancels the reservation in the background, unless it was settled or cancelled. */
  @Override
  public void close() {
    if (ending.get() == null) {
      cluster.warnings.onFailure(startCancel(), Warnings.Topic.NOT_RELEASED);
    }
  }

  /** Returns the reservation's meters that have an amount, and logs amounts on other meters. */
  List<String> knownMeters(Map<String, Long> amounts) {
    cluster.warnings.unknownMeters(amounts.keySet(), granted().keySet());
    return granted().keySet().stream().filter(meter -> amounts.get(meter) != null).toList();
  }

  private CompletableFuture<Receipt> startProlong(
      Map<String, Long> totals, ReserveOptions options) {
    knownMeters(options.atLeast());
    List<String> meters = knownMeters(totals);
    try {
      Frame request = Requests.prolong(id(), meters, totals, options);
      return IdempotentCall.submit(
          cluster, Call.Mode.EXACT, request, response -> Responses.receipt(response, meters));
    } catch (TollkeeperException invalid) {
      return CompletableFuture.failedFuture(invalid);
    }
  }

  private CompletableFuture<Receipt> startSettle(Map<String, Long> costs) {
    List<String> meters = knownMeters(costs);
    StringBuilder command = new StringBuilder("settle ").append(id());
    for (String meter : meters) {
      command.append(" --cost ").append(meter).append('=').append(costs.get(meter));
    }
    try {
      return end(Requests.settle(id(), meters, costs), command.toString());
    } catch (TollkeeperException invalid) {
      return CompletableFuture.failedFuture(invalid);
    }
  }

  private CompletableFuture<Receipt> startCancel() {
    return end(Requests.cancel(id()), "cancel " + id());
  }

  private CompletableFuture<Receipt> end(Frame request, String command) {
    var own = new Settlements.Settlement(request, command, System.nanoTime());
    var first = ending.updateAndGet(earlier -> earlier == null ? own : earlier);
    return cluster
        .settlements
        .send(first)
        .whenComplete(
            (receipt, failure) -> {
              // A rejected request changed nothing, so the caller may settle or cancel again.
              if (failure != null && !Settlements.mustRetry(failure)) {
                ending.compareAndSet(own, null);
              }
            });
  }
}
