package tollkeeper.spring;

import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.boot.health.contributor.Health;
import org.springframework.boot.health.contributor.HealthIndicator;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Condition;
import org.springframework.context.annotation.ConditionContext;
import org.springframework.context.annotation.Conditional;
import org.springframework.context.annotation.Configuration;
import org.springframework.core.env.Environment;
import org.springframework.core.type.AnnotatedTypeMetadata;
import tollkeeper.Availability;
import tollkeeper.TollkeeperClient;

/** The health indicator, whose types are in different packages in Spring Boot 3 and 4. */
final class HealthConfigurations {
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

  /** The equivalent of ConditionalOnEnabledHealthIndicator, which has also changed its package. */
  static class OnEnabled implements Condition {
    @Override
    public boolean matches(ConditionContext context, AnnotatedTypeMetadata metadata) {
      Environment environment = context.getEnvironment();
      return environment.getProperty(
          "management.health.tollkeeper.enabled",
          Boolean.class,
          environment.getProperty("management.health.defaults.enabled", Boolean.class, true));
    }
  }

  @Configuration(proxyBeanMethods = false)
  @ConditionalOnClass(name = "org.springframework.boot.actuate.health.HealthIndicator")
  @Conditional(OnEnabled.class)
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
  @Conditional(OnEnabled.class)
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
