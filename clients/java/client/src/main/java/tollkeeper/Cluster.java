package tollkeeper;

import java.time.Duration;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Consumer;

/**
 * The state that all calls to the same servers share. Other threads use only the final fields and
 * the methods {@link #submit}, {@link #await}, {@link #publish} and {@link #close}.
 */
final class Cluster {
  static final int CALLS_MAX = 10_000;
  private static final long CLOSE_POLL_NANOS = Duration.ofMillis(2).toNanos();

  /** The ops that the application may not be waiting for, and that closing must not drop. */
  private static final Set<Integer> BACKGROUND_OPS =
      Set.of(Protocol.REPORT, Protocol.RELEASE, Protocol.SETTLE, Protocol.CANCEL);

  final long timeoutNanos;
  final boolean hasToken;
  final Credentials credentials;
  final DecisionListener listener;
  final Executor executor;
  final List<Node> nodes;
  final LeaderSearch leaderSearch;
  final EventLoop loop = new EventLoop();
  final Warnings warnings = new Warnings(loop);
  final Sessions sessions = new Sessions();
  final Outages outages = new Outages(this);
  final Settlements settlements = new Settlements(this);
  final Set<Connection> connections = new HashSet<>();
  final Set<Call<?>> calls = new HashSet<>();
  final Set<PermitWait> permitWaits = new HashSet<>();

  /** The node that gets new calls. */
  Node current;

  /** A count of responses. If it does not change during a whole call, the servers are down. */
  long responses;

  private final AtomicInteger submitted = new AtomicInteger();
  private volatile boolean isClosed;

  Cluster(Settings settings) {
    timeoutNanos = settings.timeout().toNanos();
    credentials = settings.credentials();
    hasToken = settings.hasToken();
    listener = settings.listener();
    executor = settings.executor();
    nodes = settings.servers().stream().map(address -> new Node(this, address)).toList();
    current = nodes.getFirst();
    leaderSearch = new LeaderSearch(this, settings.prefersLeader() && nodes.size() > 1);
  }

  /** Starts a call. The future usually completes on the I/O thread. */
  <T> CompletableFuture<T> submit(Call<T> call) {
    if (submitted.incrementAndGet() > CALLS_MAX) {
      submitted.decrementAndGet();
      call.reject(TollkeeperException.unavailable(CALLS_MAX + " calls are already waiting"));
    } else if (!loop.execute(() -> start(call))) {
      submitted.decrementAndGet();
      call.reject(TollkeeperException.closed());
    }
    return call.result;
  }

  <T> T await(CompletableFuture<T> call) {
    return await(call, _ -> {});
  }

  <T> T await(CompletableFuture<T> call, Consumer<T> discard) {
    if (loop.isCurrentThread()) {
      call.thenAccept(discard);
      throw new IllegalStateException("a blocking call on the client's I/O thread would deadlock");
    }
    return Futures.await(call, discard);
  }

  <T> CompletableFuture<T> publish(CompletableFuture<T> call) {
    return publish(call, _ -> {});
  }

  <T> CompletableFuture<T> publish(CompletableFuture<T> call, Consumer<T> discard) {
    return Futures.publish(call, executor, discard);
  }

  long attemptTimeoutNanos() {
    return timeoutNanos / Math.min(nodes.size(), 3);
  }

  /** Makes the next node current, unless another call has already left this node. */
  void failOverFrom(Node node) {
    if (current == node) {
      current = nodes.get((nodes.indexOf(node) + 1) % nodes.size());
    }
  }

  void remove(Call<?> call) {
    if (calls.remove(call)) {
      submitted.decrementAndGet();
    }
  }

  boolean isClosed() {
    return isClosed;
  }

  /** Waits up to the timeout for background calls and settlements, and then stops the loop. */
  void close() {
    long deadline = System.nanoTime() + timeoutNanos;
    loop.execute(() -> closeWhenIdle(deadline));
    try {
      if (!loop.isCurrentThread()) {
        loop.join();
      }
    } catch (InterruptedException e) {
      Thread.currentThread().interrupt();
    }
  }

  private void start(Call<?> call) {
    calls.add(call);
    call.start();
  }

  private void closeWhenIdle(long deadline) {
    boolean isIdle =
        settlements.isEmpty() && calls.stream().noneMatch(call -> BACKGROUND_OPS.contains(call.op));
    if (!isIdle && deadline - System.nanoTime() > 0) {
      loop.schedule(CLOSE_POLL_NANOS, () -> closeWhenIdle(deadline));
      return;
    }
    isClosed = true;
    settlements.close();
    List.copyOf(connections).forEach(connection -> connection.close(TollkeeperException.closed()));
    List.copyOf(calls).forEach(call -> call.fail(TollkeeperException.closed()));
    List.copyOf(permitWaits).forEach(PermitWait::giveUp);
    warnings.flush();
    nodes.forEach(node -> node.connector.shutdown());
    loop.stop();
  }
}
