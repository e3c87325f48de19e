package tollkeeper.gateway;

import java.util.Objects;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.boot.autoconfigure.AutoConfiguration;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.boot.autoconfigure.condition.ConditionalOnProperty;
import org.springframework.cloud.gateway.filter.ratelimit.RateLimiter;
import org.springframework.cloud.gateway.support.ConfigurationService;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Primary;
import tollkeeper.TollkeeperClient;
import tollkeeper.spring.ReactiveCallbacks;
import tollkeeper.spring.ReactiveLimiter;
import tollkeeper.spring.TollkeeperAutoConfiguration;
import tollkeeper.spring.TollkeeperProperties;

/** Creates the route filter {@code Tollkeeper}, and the default {@link RateLimiter}. */
@AutoConfiguration(
    after = TollkeeperAutoConfiguration.class,
    beforeName = {
      "org.springframework.cloud.gateway.config.GatewayRedisAutoConfiguration",
      "org.springframework.cloud.gateway.config.GatewayAutoConfiguration"
    })
@ConditionalOnProperty(
    name = {"tollkeeper.enabled", "spring.cloud.gateway.server.webflux.enabled"},
    matchIfMissing = true)
public class TollkeeperGatewayAutoConfiguration {
  @Bean
  TollkeeperGatewayFilterFactory tollkeeperGatewayFilterFactory(
      TollkeeperClient client,
      TollkeeperProperties properties,
      ObjectProvider<ReactiveCallbacks> callbacks) {
    return new TollkeeperGatewayFilterFactory(
        client,
        callbacks.getIfAvailable(() -> ReactiveCallbacks.NONE),
        Objects.requireNonNullElse(
            properties.filter().delayedMax(), ReactiveLimiter.DEFAULT_DELAYED_MAX));
  }

  @Bean
  ResponseTrackingFilter tollkeeperResponseTrackingFilter() {
    return new ResponseTrackingFilter();
  }

  @Bean
  FilterOrderWarning tollkeeperFilterOrderWarning() {
    return new FilterOrderWarning();
  }

  @Bean
  RejectedConfigurationHandler tollkeeperRejectedConfigurationHandler() {
    return new RejectedConfigurationHandler();
  }

  /** The bean is primary, because the gateway also creates its own limiter if Redis is present. */
  @Bean
  @Primary
  @ConditionalOnMissingBean(RateLimiter.class)
  @ConditionalOnProperty(name = "tollkeeper.gateway.rate-limiter.enabled", matchIfMissing = true)
  TollkeeperRateLimiter tollkeeperRateLimiter(
      TollkeeperClient client, ConfigurationService configurationService) {
    return new TollkeeperRateLimiter(client, configurationService);
  }
}
