package tollkeeper;

import java.util.LinkedHashSet;
import java.util.List;
import java.util.Set;

/** A list of waiters, which resume in the order of their arrival. */
final class Signal {
  private final Set<Runnable> waiters = new LinkedHashSet<>();

  void add(Runnable waiter) {
    waiters.add(waiter);
  }

  void remove(Runnable waiter) {
    waiters.remove(waiter);
  }

  void fire() {
    List<Runnable> resumed = List.copyOf(waiters);
    waiters.clear();
    resumed.forEach(Runnable::run);
  }
}
