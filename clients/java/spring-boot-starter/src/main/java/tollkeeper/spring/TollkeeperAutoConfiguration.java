package tollkeeper.spring;

import java.nio.file.Path;
import java.util.Optional;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Supplier;
import javax.net.ssl.SSLContext;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.boot.autoconfigure.AutoConfiguration;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.boot.autoconfigure.condition.ConditionalOnProperty;
import org.springframework.boot.context.properties.EnableConfigurationProperties;
import org.springframework.boot.ssl.SslBundle;
import org.springframework.boot.ssl.SslBundles;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.annotation.Import;
import org.springframework.util.ClassUtils;
import tollkeeper.TollkeeperClient;

/**
 * Creates a {@link TollkeeperClient}, the web filters, the advice for {@link RateLimited}, a health
 * indicator and metrics.
 */
@AutoConfiguration
@ConditionalOnProperty(name = "tollkeeper.enabled", matchIfMissing = true)
@EnableConfigurationProperties(TollkeeperProperties.class)
@Import({
  ServletConfiguration.class,
  ReactiveConfiguration.class,
  MethodConfiguration.class,
  HealthConfigurations.Boot3.class,
  HealthConfigurations.Boot4.class
})
public class TollkeeperAutoConfiguration {
  private static final String GATEWAY_MODULE = "tollkeeper.gateway.TollkeeperRateLimiter";

  @Bean
  @ConditionalOnMissingBean
  TollkeeperClient tollkeeperClient(
      TollkeeperProperties properties,
      ObjectProvider<SslBundles> bundles,
      ObjectProvider<TollkeeperClientCustomizer> customizers) {
    TollkeeperClient.Builder builder =
        TollkeeperClient.builder()
            .servers(properties.servers())
            .timeout(properties.timeout())
            .whenUnavailable(properties.whenUnavailable())
            .preferLeader(properties.preferLeader());
    // Without an API nothing would be limited, except in a gateway, whose routes have the limits.
    if (properties.api() == null
        && properties.login().api() == null
        && properties.filter().enabled()
        && !ClassUtils.isPresent(GATEWAY_MODULE, getClass().getClassLoader())) {
      throw new IllegalStateException(
          "set tollkeeper.api to an API of the policy, or set tollkeeper.enabled=false. If only"
              + " annotations or direct calls name an API, set tollkeeper.filter.enabled=false");
    }
    Optional.ofNullable(properties.api()).ifPresent(builder::api);
    nonEmpty(properties.token()).ifPresent(builder::token);
    nonEmpty(properties.tokenFile()).map(Path::of).ifPresent(builder::tokenFile);
    nonEmpty(properties.certs()).map(Path::of).ifPresent(builder::certs);
    nonEmpty(properties.ssl().bundle())
        .map(name -> sslContexts(bundles.getObject(), name))
        .ifPresent(builder::sslContextSupplier);
    customizers.orderedStream().forEach(customizer -> customizer.customize(builder));
    return builder.build();
  }

  /** Returns the bundle's current context, which changes if the bundle has reload-on-update. */
  private static Supplier<SSLContext> sslContexts(SslBundles bundles, String name) {
    SslBundle bundle = bundles.getBundle(name);
    if (bundle.getOptions().isSpecified()) {
      Log.warn("the client ignores the ciphers and enabled protocols of the SSL bundle " + name);
    }
    var current = new AtomicReference<>(bundle.createSslContext());
    bundles.addBundleUpdateHandler(name, updated -> current.set(updated.createSslContext()));
    return current::get;
  }

  private static Optional<String> nonEmpty(String value) {
    return Optional.ofNullable(value).filter(text -> !text.isEmpty());
  }

  @Configuration(proxyBeanMethods = false)
  @ConditionalOnClass(name = "io.micrometer.core.instrument.MeterRegistry")
  static class MetricsConfiguration {
    @Bean
    TollkeeperMetrics tollkeeperMetrics() {
      return new TollkeeperMetrics();
    }
  }
}
