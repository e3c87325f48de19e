package tollkeeper;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.channels.SelectionKey;
import java.nio.channels.Selector;
import java.nio.channels.SocketChannel;
import java.util.ArrayDeque;
import java.util.Queue;
import java.util.TreeSet;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Consumer;

/** The I/O thread, with its sockets, tasks and timers. */
final class EventLoop {
  /** The maximum number of tasks between two polls, so that tasks cannot starve the sockets. */
  private static final int TASKS_PER_POLL_MAX = 1024;

  /** A task that runs once at a given time, unless it is cancelled. */
  final class Timer implements Comparable<Timer> {
    private final long dueAt;
    private final long sequence = nextTimerSequence++;
    private final Runnable task;

    private Timer(long dueAt, Runnable task) {
      this.dueAt = dueAt;
      this.task = task;
    }

    void cancel() {
      timers.remove(this);
    }

    @Override
    public int compareTo(Timer other) {
      return Long.signum(dueAt != other.dueAt ? dueAt - other.dueAt : sequence - other.sequence);
    }
  }

  private final Selector selector;
  private final Thread thread =
      Thread.ofPlatform().name("tollkeeper-io").daemon().unstarted(this::run);
  private final Queue<Runnable> tasks = new ConcurrentLinkedQueue<>();
  private final AtomicBoolean needsWakeup = new AtomicBoolean();
  private final TreeSet<Timer> timers = new TreeSet<>();
  private final Queue<Runnable> flushes = new ArrayDeque<>();
  private long nextTimerSequence;
  private volatile boolean isStopped;

  EventLoop() {
    try {
      selector = Selector.open();
    } catch (IOException e) {
      throw new UncheckedIOException(e);
    }
    thread.start();
  }

  /** Queues a task from any thread. Tasks run in order. Returns false if the loop has stopped. */
  boolean execute(Runnable task) {
    tasks.add(task);
    if (isStopped && tasks.remove(task)) {
      return false;
    }
    if (needsWakeup.compareAndSet(true, false)) {
      selector.wakeup();
    }
    return true;
  }

  boolean isCurrentThread() {
    return Thread.currentThread() == thread;
  }

  Timer schedule(long afterNanos, Runnable task) {
    Timer timer = new Timer(System.nanoTime() + afterNanos, task);
    timers.add(timer);
    return timer;
  }

  /** Runs a task after the queued tasks, so that concurrent calls share one write. */
  void beforePoll(Runnable flush) {
    flushes.add(flush);
  }

  SelectionKey register(SocketChannel socket, Runnable onReady) throws IOException {
    return socket.register(selector, 0, onReady);
  }

  void stop() {
    isStopped = true;
  }

  /** Waits on another thread until the loop has stopped. */
  void join() throws InterruptedException {
    thread.join();
  }

  private void run() {
    while (!isStopped) {
      // Sockets come before timers, so that a pause of the JVM does not time out a call whose
      // response has arrived.
      runGuarded(this::poll);
      Runnable task;
      for (int i = 0; i < TASKS_PER_POLL_MAX && (task = tasks.poll()) != null; i++) {
        runGuarded(task);
      }
      long now = System.nanoTime();
      while (!timers.isEmpty() && timers.first().dueAt - now <= 0) {
        runGuarded(timers.pollFirst().task);
      }
      while ((task = flushes.poll()) != null) {
        runGuarded(task);
      }
    }
    for (Runnable task = tasks.poll(); task != null; task = tasks.poll()) {
      runGuarded(task);
    }
    try {
      selector.close();
    } catch (IOException e) {
      Warnings.logBug(e);
    }
  }

  private void poll() {
    Consumer<SelectionKey> dispatch = key -> runGuarded((Runnable) key.attachment());
    needsWakeup.set(true);
    long nanos = timers.isEmpty() ? Long.MAX_VALUE : timers.first().dueAt - System.nanoTime();
    try {
      if (nanos <= 0 || !tasks.isEmpty()) {
        selector.selectNow(dispatch);
      } else {
        selector.select(dispatch, timers.isEmpty() ? 0 : TimeUnit.NANOSECONDS.toMillis(nanos) + 1);
      }
    } catch (IOException e) {
      throw new UncheckedIOException(e);
    } finally {
      needsWakeup.set(false);
    }
  }

  /** Runs a task. The thread survives any failure, because every blocked caller depends on it. */
  private static void runGuarded(Runnable task) {
    try {
      task.run();
    } catch (RuntimeException | Error e) {
      Warnings.logBug(e);
    }
  }
}
