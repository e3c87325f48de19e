package tollkeeper.spring;

import io.micrometer.core.instrument.MeterRegistry;
import io.micrometer.core.instrument.Timer;
import io.micrometer.core.instrument.binder.MeterBinder;
import io.micrometer.core.instrument.composite.CompositeMeterRegistry;
import java.util.Locale;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import tollkeeper.DecisionListener;
import tollkeeper.TollkeeperClient;

/** Records the timer {@code tollkeeper.client.decisions} in each registry that binds it. */
final class TollkeeperMetrics implements MeterBinder, TollkeeperClientCustomizer {
  private record Tags(String api, DecisionListener.Outcome outcome) {}

  private final CompositeMeterRegistry registries = new CompositeMeterRegistry();
  private final Map<Tags, Timer> timers = new ConcurrentHashMap<>();

  @Override
  public void bindTo(MeterRegistry registry) {
    registries.add(registry);
  }

  @Override
  public void customize(TollkeeperClient.Builder builder) {
    builder.listener(
        (api, outcome, elapsed) ->
            timers.computeIfAbsent(new Tags(api, outcome), this::register).record(elapsed));
  }

  private Timer register(Tags tags) {
    return Timer.builder("tollkeeper.client.decisions")
        .description("The duration of checks and reservations, including retries")
        .tag("api", tags.api())
        .tag("outcome", tags.outcome().name().toLowerCase(Locale.ROOT))
        .register(registries);
  }
}
