package tollkeeper.gateway;

import static org.junit.jupiter.api.Assertions.assertEquals;

import java.nio.file.Path;
import java.time.Duration;
import java.util.Map;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import org.springframework.cloud.gateway.filter.ratelimit.RedisRateLimiter;
import org.springframework.cloud.gateway.support.ConfigurationService;
import org.springframework.context.support.GenericApplicationContext;
import org.springframework.core.env.MapPropertySource;
import tollkeeper.TollkeeperClient;

/** Tests a limiter bean that the application declares. The headers show a rate without a server. */
class TollkeeperRateLimiterTest {
  private static Map<String, String> headers(String rate, String burst, String cost) {
    return Map.of(
        "X-Left", "-1",
        "X-RateLimit-Replenish-Rate", rate,
        "X-RateLimit-Burst-Capacity", burst,
        "X-RateLimit-Requested-Tokens", cost);
  }

  @Test
  void ratesFromTheJavaDslAndRenamedHeadersAreKept(@TempDir Path directory) {
    var redis = new RedisRateLimiter(5, 5);
    var rate = redis.newConfig().setReplenishRate(1).setBurstCapacity(180).setRequestedTokens(60);
    redis.getConfig().put("dsl", rate);
    String property = "spring.cloud.gateway.server.webflux.redis-rate-limiter.remaining-header";
    var properties = new MapPropertySource("test", Map.of(property, "X-Left"));
    var builder = TollkeeperClient.builder().servers("unix:" + directory.resolve("none"));
    try (var client = builder.timeout(Duration.ofMillis(10)).build();
        var context = new GenericApplicationContext()) {
      var limiter =
          new TollkeeperRateLimiter(
              client,
              new ConfigurationService(context, () -> null, () -> null),
              new TollkeeperRateLimiter.Config().setReplenishRate(10).setBurstCapacity(20));
      context.getEnvironment().getPropertySources().addFirst(properties);
      context.getBeanFactory().registerSingleton("redisRateLimiter", redis);
      context.registerBean(TollkeeperRateLimiter.class, () -> limiter);
      context.refresh();
      assertEquals(headers("1", "180", "60"), limiter.isAllowed("dsl", "a").block().getHeaders());
      assertEquals(headers("10", "20", "1"), limiter.isAllowed("other", "a").block().getHeaders());
    }
  }
}
