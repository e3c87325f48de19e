package tollkeeper.spring;

import jakarta.servlet.DispatcherType;
import java.nio.file.Path;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.boot.autoconfigure.AutoConfiguration;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.boot.autoconfigure.condition.ConditionalOnProperty;
import org.springframework.boot.autoconfigure.condition.ConditionalOnWebApplication;
import org.springframework.boot.autoconfigure.condition.ConditionalOnWebApplication.Type;
import org.springframework.boot.context.properties.EnableConfigurationProperties;
import org.springframework.boot.web.servlet.FilterRegistrationBean;
import org.springframework.boot.web.servlet.ServletListenerRegistrationBean;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Condition;
import org.springframework.context.annotation.ConditionContext;
import org.springframework.context.annotation.Conditional;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.annotation.Import;
import org.springframework.core.Ordered;
import org.springframework.core.annotation.Order;
import org.springframework.core.env.Environment;
import org.springframework.core.type.AnnotatedTypeMetadata;
import org.springframework.util.ClassUtils;
import reactor.core.scheduler.Schedulers;
import tollkeeper.TollkeeperClient;
import tollkeeper.servlet.ServletCallbacks;
import tollkeeper.servlet.TollkeeperFilter;
import tollkeeper.servlet.TollkeeperStatusFilter;

/** Creates a {@link TollkeeperClient}, the web filter, a health indicator and metrics. */
@AutoConfiguration
@ConditionalOnProperty(name = "tollkeeper.enabled", matchIfMissing = true)
@EnableConfigurationProperties(TollkeeperProperties.class)
@Import({HealthConfigurations.Boot3.class, HealthConfigurations.Boot4.class})
public class TollkeeperAutoConfiguration {
  private static final String GATEWAY_MODULE = "tollkeeper.gateway.TollkeeperRateLimiter";

  @Bean
  @ConditionalOnMissingBean
  TollkeeperClient tollkeeperClient(
      TollkeeperProperties properties, ObjectProvider<TollkeeperClientCustomizer> customizers) {
    TollkeeperClient.Builder builder =
        TollkeeperClient.builder()
            .servers(properties.servers())
            .timeout(properties.timeout())
            .whenUnavailable(properties.whenUnavailable())
            .preferLeader(properties.preferLeader());
    // Without an API nothing would be limited, except in a gateway, whose routes have the limits.
    if (properties.api() == null
        && properties.filter().enabled()
        && !ClassUtils.isPresent(GATEWAY_MODULE, getClass().getClassLoader())) {
      throw new IllegalStateException(
          "set tollkeeper.api to an API of the policy, or set tollkeeper.enabled=false");
    }
    Optional.ofNullable(properties.api()).ifPresent(builder::api);
    nonEmpty(properties.token()).ifPresent(builder::token);
    nonEmpty(properties.tokenFile()).map(Path::of).ifPresent(builder::tokenFile);
    nonEmpty(properties.certs()).map(Path::of).ifPresent(builder::certs);
    customizers.orderedStream().forEach(customizer -> customizer.customize(builder));
    return builder.build();
  }

  private static Optional<String> nonEmpty(String value) {
    return Optional.ofNullable(value).filter(text -> !text.isEmpty());
  }

  @Configuration(proxyBeanMethods = false)
  @ConditionalOnWebApplication(type = Type.SERVLET)
  static class ServletConfiguration {
    @Bean
    @Conditional(OnFilterEnabled.class)
    FilterRegistrationBean<TollkeeperFilter> tollkeeperFilter(
        TollkeeperClient client,
        TollkeeperProperties properties,
        ObjectProvider<ServletCallbacks> callbacks) {
      var filter =
          new TollkeeperFilter(
              client.forApi(properties.api()),
              callbacks.getIfAvailable(() -> request -> Map.of()),
              Objects.requireNonNullElse(
                  properties.filter().delayedMax(), TollkeeperFilter.DEFAULT_DELAYED_MAX));
      var registration = new FilterRegistrationBean<>(filter);
      registration.setOrder(properties.filter().order());
      return registration;
    }

    @Bean
    @Conditional(OnFilterEnabled.class)
    FilterRegistrationBean<TollkeeperStatusFilter> tollkeeperStatusFilter() {
      var registration = new FilterRegistrationBean<>(new TollkeeperStatusFilter());
      registration.setOrder(Ordered.HIGHEST_PRECEDENCE);
      registration.setDispatcherTypes(DispatcherType.REQUEST, DispatcherType.ERROR);
      return registration;
    }

    @Bean
    @Conditional(OnFilterEnabled.class)
    ServletListenerRegistrationBean<TollkeeperStatusFilter> tollkeeperStatusListener() {
      return new ServletListenerRegistrationBean<>(new TollkeeperStatusFilter());
    }
  }

  @Configuration(proxyBeanMethods = false)
  @ConditionalOnWebApplication(type = Type.REACTIVE)
  static class ReactiveConfiguration {
    @Bean
    @Conditional(OnFilterEnabled.class)
    TollkeeperWebFilter tollkeeperWebFilter(
        TollkeeperClient client,
        TollkeeperProperties properties,
        ObjectProvider<ReactiveCallbacks> callbacks) {
      var limiter =
          new ReactiveLimiter(
              client.forApi(properties.api()),
              callbacks.getIfAvailable(() -> ReactiveCallbacks.NONE),
              Objects.requireNonNullElse(
                  properties.filter().delayedMax(), ReactiveLimiter.DEFAULT_DELAYED_MAX));
      return new TollkeeperWebFilter(limiter, properties.filter().order());
    }

    /** Continues requests on Reactor's threads, because other code may block the common pool. */
    @Bean
    @Order(Ordered.HIGHEST_PRECEDENCE)
    TollkeeperClientCustomizer tollkeeperReactorExecutor() {
      return builder -> builder.executor(task -> Schedulers.parallel().schedule(task));
    }
  }

  @Configuration(proxyBeanMethods = false)
  @ConditionalOnClass(name = "io.micrometer.core.instrument.MeterRegistry")
  static class MetricsConfiguration {
    @Bean
    TollkeeperMetrics tollkeeperMetrics() {
      return new TollkeeperMetrics();
    }
  }

  /** Matches if there is an API for the whole application, and the filter is not disabled. */
  static class OnFilterEnabled implements Condition {
    @Override
    public boolean matches(ConditionContext context, AnnotatedTypeMetadata metadata) {
      Environment environment = context.getEnvironment();
      return environment.containsProperty("tollkeeper.api")
          && environment.getProperty("tollkeeper.filter.enabled", Boolean.class, true);
    }
  }
}
