package tollkeeper.gateway;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.security.MessageDigest;
import java.security.NoSuchAlgorithmException;
import java.time.Duration;
import java.util.HashMap;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.function.Supplier;
import org.springframework.beans.BeanWrapperImpl;
import org.springframework.boot.context.properties.bind.Bindable;
import org.springframework.boot.context.properties.bind.Binder;
import org.springframework.cloud.gateway.filter.ratelimit.AbstractRateLimiter;
import org.springframework.cloud.gateway.filter.ratelimit.RateLimiter;
import org.springframework.cloud.gateway.filter.ratelimit.RedisRateLimiter;
import org.springframework.cloud.gateway.route.RouteDefinitionRouteLocator;
import org.springframework.cloud.gateway.support.ConfigurationService;
import org.springframework.context.ApplicationContext;
import org.springframework.context.ApplicationContextAware;
import org.springframework.util.function.SingletonSupplier;
import reactor.core.publisher.Mono;
import tollkeeper.Bucket;
import tollkeeper.Decision;
import tollkeeper.LimitState;
import tollkeeper.TollkeeperClient;
import tollkeeper.TollkeeperException;
import tollkeeper.gateway.RejectedConfigurationHandler.RejectedConfigurationException;

/**
 * A replacement for {@code RedisRateLimiter}, with the same {@code redis-rate-limiter.*} arguments
 * and the same headers. Each route and key has a token bucket in Tollkeeper, which needs no policy.
 */
public final class TollkeeperRateLimiter extends AbstractRateLimiter<TollkeeperRateLimiter.Config>
    implements ApplicationContextAware {
  private static final String ARGUMENT_PREFIX = "redis-rate-limiter";

  /** The prefixes of RedisRateLimiter's properties, in ascending order of precedence. */
  private static final List<String> REDIS_PREFIXES =
      List.of(
          "spring.cloud.gateway.redis-rate-limiter",
          "spring.cloud.gateway.server.webflux.redis-rate-limiter");

  /** The number of remaining tokens in a response without a decision. */
  private static final long UNKNOWN = -1;

  private final TollkeeperClient client;
  private final Config defaultConfig;
  private Supplier<List<?>> limiterBeans = List::of;
  private boolean includeHeaders = true;
  private String remainingHeader = "X-RateLimit-Remaining";
  private String replenishRateHeader = "X-RateLimit-Replenish-Rate";
  private String burstCapacityHeader = "X-RateLimit-Burst-Capacity";
  private String requestedTokensHeader = "X-RateLimit-Requested-Tokens";

  /** Creates a limiter that reads each route's rate from the route's filter arguments. */
  public TollkeeperRateLimiter(TollkeeperClient client, ConfigurationService configurationService) {
    this(client, configurationService, null);
  }

  /** Creates a limiter with a rate for the routes that have no filter arguments for one. */
  public TollkeeperRateLimiter(
      TollkeeperClient client, ConfigurationService configurationService, Config defaultConfig) {
    super(Config.class, ARGUMENT_PREFIX, Objects.requireNonNull(configurationService));
    this.client = client.withoutApi();
    this.defaultConfig = defaultConfig;
  }

  /**
   * Takes the route's tokens from the key's bucket. If Tollkeeper is unavailable, the client's
   * setting decides whether the request is allowed. A rejected configuration is an error.
   */
  @Override
  public Mono<Response> isAllowed(String routeId, String id) {
    Config config = configFor(routeId);
    if (client.isOff()) {
      return Mono.just(response(true, config, UNKNOWN));
    }
    if (config.burstCapacity == 0) {
      return Mono.just(response(false, config, 0));
    }
    Bucket bucket = new Bucket(config.replenishRate, Duration.ofSeconds(1), config.burstCapacity);
    String key = key(routeId, bucket, id);
    return Mono.fromFuture(() -> client.checkInlineAsync(bucket, key, config.requestedTokens))
        .map(decision -> response(decision.allowed(), config, remaining(decision)))
        .onErrorResume(TollkeeperException.class, failure -> withoutDecision(config, failure));
  }

  /** Applies the properties of {@code RedisRateLimiter}. Spring calls this method for a bean. */
  @Override
  public void setApplicationContext(ApplicationContext context) {
    for (String prefix : REDIS_PREFIXES) {
      Binder.get(context.getEnvironment()).bind(prefix, Bindable.ofInstance(this));
    }
    limiterBeans =
        SingletonSupplier.of(() -> context.getBeanProvider(RateLimiter.class).stream().toList());
  }

  /** Sets whether responses have the four headers, as they do by default. */
  public void setIncludeHeaders(boolean includeHeaders) {
    this.includeHeaders = includeHeaders;
  }

  /** Renames {@code X-RateLimit-Remaining}. */
  public void setRemainingHeader(String name) {
    remainingHeader = name;
  }

  /** Renames {@code X-RateLimit-Replenish-Rate}. */
  public void setReplenishRateHeader(String name) {
    replenishRateHeader = name;
  }

  /** Renames {@code X-RateLimit-Burst-Capacity}. */
  public void setBurstCapacityHeader(String name) {
    burstCapacityHeader = name;
  }

  /** Renames {@code X-RateLimit-Requested-Tokens}. */
  public void setRequestedTokensHeader(String name) {
    requestedTokensHeader = name;
  }

  /**
   * Returns a key that no other route, bucket and id have. A key that would be too long is hashed.
   *
   * <p>The server stores an inline bucket as the time at which it is full again. With a higher rate
   * or a lower capacity, the same time would mean fewer tokens, so each rate has its own bucket.
   */
  private static String key(String routeId, Bucket bucket, String id) {
    String rate = bucket.refill() + "/" + bucket.burst();
    String key = "spring-cloud-gateway:" + rate + ":" + routeId.length() + ":" + routeId + ":" + id;
    byte[] bytes = key.getBytes(UTF_8);
    if (bytes.length <= Bucket.KEY_BYTES_MAX) {
      return key;
    }
    try {
      byte[] hash = MessageDigest.getInstance("SHA-256").digest(bytes);
      return "spring-cloud-gateway:sha256:" + HexFormat.of().formatHex(hash);
    } catch (NoSuchAlgorithmException e) {
      throw new IllegalStateException("every Java platform has SHA-256", e);
    }
  }

  private static long remaining(Decision decision) {
    LimitState state = decision.limits().get(Bucket.LIMIT);
    return state == null || decision.failedOpen() ? UNKNOWN : state.remaining();
  }

  /** Returns the rate that a route in the Java DSL has stored in the RedisRateLimiter bean. */
  private Optional<Config> redisConfigFor(String routeId) {
    for (Object bean : limiterBeans.get()) {
      if (bean instanceof AbstractRateLimiter<?> limiter
          && limiter.getConfig().get(routeId) instanceof RedisRateLimiter.Config redis) {
        // The type of this property differs between releases of the gateway.
        var burst = (Number) new BeanWrapperImpl(redis).getPropertyValue("burstCapacity");
        return Optional.of(
            new Config()
                .setReplenishRate(redis.getReplenishRate())
                .setBurstCapacity(burst.longValue())
                .setRequestedTokens(redis.getRequestedTokens()));
      }
    }
    return Optional.empty();
  }

  private Config configFor(String routeId) {
    Config config = getConfig().get(routeId);
    if (config == null) {
      config = redisConfigFor(routeId).orElse(defaultConfig);
    }
    if (config == null) {
      config = getConfig().get(RouteDefinitionRouteLocator.DEFAULT_FILTERS);
    }
    if (config == null || config.replenishRate == 0) {
      throw new IllegalArgumentException(
          "the route " + routeId + " needs the argument " + ARGUMENT_PREFIX + ".replenishRate");
    }
    return config;
  }

  private Mono<Response> withoutDecision(Config config, TollkeeperException failure) {
    boolean allowed = client.allowsAfter(failure);
    return failure.kind() == TollkeeperException.Kind.UNAVAILABLE
        ? Mono.just(response(allowed, config, UNKNOWN))
        : Mono.error(new RejectedConfigurationException());
  }

  private Response response(boolean allowed, Config config, long remaining) {
    Map<String, String> headers = new HashMap<>();
    if (includeHeaders) {
      headers.put(remainingHeader, Long.toString(remaining));
      headers.put(replenishRateHeader, Long.toString(config.replenishRate));
      headers.put(burstCapacityHeader, Long.toString(config.burstCapacity));
      headers.put(requestedTokensHeader, Long.toString(config.requestedTokens));
    }
    return new Response(allowed, headers);
  }

  /** The token bucket of one route. */
  public static final class Config {
    private static final long TOKENS_MAX = 1L << 53;

    private long replenishRate;
    private long burstCapacity = 1;
    private long requestedTokens = 1;

    /** Sets the tokens that are added per second. */
    public Config setReplenishRate(long tokens) {
      replenishRate = requireInRange("replenishRate", tokens, 1);
      return this;
    }

    /** Sets the bucket's capacity. The default is 1, and 0 denies every request. */
    public Config setBurstCapacity(long tokens) {
      burstCapacity = requireInRange("burstCapacity", tokens, 0);
      return this;
    }

    /** Sets the cost of a request. The default is 1. */
    public Config setRequestedTokens(long tokens) {
      requestedTokens = requireInRange("requestedTokens", tokens, 1);
      return this;
    }

    private static long requireInRange(String name, long tokens, long min) {
      if (tokens < min || tokens > TOKENS_MAX) {
        throw new IllegalArgumentException(
            name + " must be between " + min + " and 2^53, but is " + tokens);
      }
      return tokens;
    }
  }
}
