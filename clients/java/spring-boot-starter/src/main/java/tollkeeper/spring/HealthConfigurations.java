package tollkeeper.spring;

import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.boot.autoconfigure.condition.ConditionalOnProperty;
import org.springframework.boot.health.contributor.Health;
import org.springframework.boot.health.contributor.HealthIndicator;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import tollkeeper.Availability;
import tollkeeper.TollkeeperClient;

/** The health indicator, whose types are in different packages in Spring Boot 3 and 4. */
final class HealthConfigurations {
  private static final String PROPERTY = "management.health.tollkeeper.enabled";

  private HealthConfigurations() {}

  private static String status(Availability availability) {
    return switch (availability) {
      case AVAILABLE, LOCAL_FALLBACK -> "UP";
      case UNAVAILABLE, MISCONFIGURED -> "DOWN";
    };
  }

  private static Availability probe(TollkeeperClient client) {
    return client.isOff() ? Availability.AVAILABLE : client.probe();
  }

  @Configuration(proxyBeanMethods = false)
  @ConditionalOnClass(name = "org.springframework.boot.actuate.health.HealthIndicator")
  @ConditionalOnProperty(name = PROPERTY, matchIfMissing = true)
  static class Boot3 {
    @Bean
    @ConditionalOnMissingBean(name = "tollkeeperHealthIndicator")
    org.springframework.boot.actuate.health.HealthIndicator tollkeeperHealthIndicator(
        TollkeeperClient client) {
      return () -> {
        Availability availability = probe(client);
        return org.springframework.boot.actuate.health.Health.status(status(availability))
            .withDetail("availability", availability.name())
            .build();
      };
    }
  }

  @Configuration(proxyBeanMethods = false)
  @ConditionalOnClass(name = "org.springframework.boot.health.contributor.HealthIndicator")
  @ConditionalOnProperty(name = PROPERTY, matchIfMissing = true)
  static class Boot4 {
    @Bean
    @ConditionalOnMissingBean(name = "tollkeeperHealthIndicator")
    HealthIndicator tollkeeperHealthIndicator(TollkeeperClient client) {
      return () -> {
        Availability availability = probe(client);
        return Health.status(status(availability))
            .withDetail("availability", availability.name())
            .build();
      };
    }
  }
}
