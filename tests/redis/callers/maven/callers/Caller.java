package callers;

import static java.nio.charset.StandardCharsets.UTF_8;

import io.github.bucket4j.BucketConfiguration;
import io.github.bucket4j.distributed.ExpirationAfterWriteStrategy;
import io.github.bucket4j.distributed.proxy.ProxyManager;
import io.github.bucket4j.redis.jedis.Bucket4jJedis;
import io.github.bucket4j.redis.lettuce.Bucket4jLettuce;
import io.lettuce.core.RedisClient;
import io.lettuce.core.RedisURI;
import io.lettuce.core.cluster.RedisClusterClient;
import java.io.IOException;
import java.io.InputStream;
import java.io.OutputStream;
import java.io.PrintStream;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Scanner;
import java.util.Set;
import java.util.TreeSet;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Function;
import java.util.stream.Collectors;
import org.redisson.Redisson;
import org.redisson.api.RRateLimiter;
import org.redisson.api.RateType;
import org.redisson.client.RedisResponseTimeoutException;
import org.redisson.client.WriteRedisConnectionException;
import org.redisson.config.Config;
import org.springframework.boot.data.redis.autoconfigure.DataRedisAutoConfiguration;
import org.springframework.cloud.gateway.filter.ratelimit.RedisRateLimiter;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.core.env.MapPropertySource;
import org.springframework.core.io.ClassPathResource;
import org.springframework.data.redis.connection.ReactiveRedisConnectionFactory;
import org.springframework.data.redis.core.ReactiveStringRedisTemplate;
import org.springframework.data.redis.core.script.RedisScript;
import redis.clients.jedis.HostAndPort;
import redis.clients.jedis.JedisCluster;
import redis.clients.jedis.JedisPool;
import redis.clients.jedis.JedisSentinelPool;
import tools.jackson.databind.JsonNode;
import tools.jackson.databind.json.JsonMapper;

/** The limiters for Java. limiters.py and discovery.py say what a caller reads and prints. */
final class Caller {
  private static final String MASTER = "mymaster";
  private static final JsonMapper JSON = new JsonMapper();
  private static final ExpirationAfterWriteStrategy EXPIRY =
      ExpirationAfterWriteStrategy.basedOnTimeForRefillingBucketUpToMax(Duration.ofSeconds(1));
  private static final Map<String, Function<Target, Limiter>> SETUPS =
      Map.of(
          "Spring Cloud Gateway", Caller::spring,
          "Bucket4j, Lettuce", Caller::bucket4jOnLettuce,
          "Bucket4j, Jedis", Caller::bucket4jOnJedis,
          "Redisson", target -> redisson(target, true),
          "Redisson, no retries", target -> redisson(target, false));
  private static final Map<List<Object>, Limiter> LIMITERS = new ConcurrentHashMap<>();

  private interface Limiter {
    /** Returns false for a denial, and otherwise the remaining count. */
    Object acquire(String key, int limit, int seconds);
  }

  private enum Mode {
    FIXED,
    SENTINEL,
    CLUSTER
  }

  private record Target(Mode mode, List<String> addresses) {
    static Target parse(JsonNode target) {
      if (target.isNumber()) {
        return new Target(Mode.FIXED, List.of("127.0.0.1:" + target));
      }
      return new Target(
          Mode.valueOf(target.get("mode").asString().toUpperCase(Locale.ROOT)),
          target.get("ports").valueStream().map(port -> "127.0.0.1:" + port).toList());
    }

    List<String> urls() {
      return addresses.stream().map(address -> "redis://" + address).toList();
    }
  }

  private static Map<String, Object> springProperties(Target target) {
    var nodes = String.join(",", target.addresses());
    return switch (target.mode()) {
      case FIXED -> Map.of("spring.data.redis.url", target.urls().get(0));
      case SENTINEL ->
          Map.of(
              "spring.data.redis.sentinel.nodes", nodes,
              "spring.data.redis.sentinel.master", MASTER);
      case CLUSTER ->
          Map.of(
              "spring.data.redis.cluster.nodes", nodes,
              "spring.data.redis.lettuce.cluster.refresh.adaptive", "true");
    };
  }

  private static Limiter spring(Target target) {
    var context = new AnnotationConfigApplicationContext();
    var properties = new MapPropertySource("test", springProperties(target));
    context.getEnvironment().getPropertySources().addFirst(properties);
    context.register(DataRedisAutoConfiguration.class);
    context.refresh();
    var redis =
        new ReactiveStringRedisTemplate(context.getBean(ReactiveRedisConnectionFactory.class));
    var file = new ClassPathResource("META-INF/scripts/request_rate_limiter.lua");
    @SuppressWarnings("unchecked")
    var script = (RedisScript<List<Long>>) (RedisScript<?>) RedisScript.of(file, List.class);
    var limiter = new RedisRateLimiter(redis, script, null);

    return (key, limit, seconds) -> {
      // The rate is in whole tokens per second, so a longer window needs a higher cost.
      var config =
          new RedisRateLimiter.Config()
              .setReplenishRate(limit)
              .setBurstCapacity((long) limit * seconds)
              .setRequestedTokens(seconds);
      limiter.getConfig().put("route", config);
      var response = limiter.isAllowed("route", key).block();
      long tokens = Long.parseLong(response.getHeaders().get(RedisRateLimiter.REMAINING_HEADER));
      if (tokens < 0) {
        throw new IllegalStateException("the limiter has failed open");
      }
      return response.isAllowed() ? tokens / seconds : false;
    };
  }

  private static Limiter bucket4jOnLettuce(Target target) {
    var sentinels = "redis-sentinel://" + String.join(",", target.addresses()) + "#" + MASTER;
    var nodes = target.urls().stream().map(RedisURI::create).toList();
    var builder =
        switch (target.mode()) {
          case FIXED -> Bucket4jLettuce.casBasedBuilder(RedisClient.create(nodes.get(0)));
          case SENTINEL -> Bucket4jLettuce.casBasedBuilder(RedisClient.create(sentinels));
          case CLUSTER -> Bucket4jLettuce.casBasedBuilder(RedisClusterClient.create(nodes));
        };
    return bucket4j(builder.expirationAfterWrite(EXPIRY).build());
  }

  @SuppressWarnings("deprecation") // Bucket4j's builders take these classes.
  private static Limiter bucket4jOnJedis(Target target) {
    var addresses = Set.copyOf(target.addresses());
    var nodes = addresses.stream().map(HostAndPort::from).collect(Collectors.toSet());
    var builder =
        switch (target.mode()) {
          case FIXED -> Bucket4jJedis.casBasedBuilder(new JedisPool(target.urls().get(0)));
          case SENTINEL -> Bucket4jJedis.casBasedBuilder(new JedisSentinelPool(MASTER, addresses));
          case CLUSTER -> Bucket4jJedis.casBasedBuilder(new JedisCluster(nodes));
        };
    return bucket4j(builder.expirationAfterWrite(EXPIRY).build());
  }

  private static Limiter bucket4j(ProxyManager<byte[]> buckets) {
    return (key, limit, seconds) -> {
      var window = Duration.ofSeconds(seconds);
      var config =
          BucketConfiguration.builder()
              .addLimit(bandwidth -> bandwidth.capacity(limit).refillGreedy(limit, window))
              .build();
      var bucket = buckets.getProxy(key.getBytes(UTF_8), () -> config);
      var probe = bucket.tryConsumeAndReturnRemaining(1);
      return probe.isConsumed() ? probe.getRemainingTokens() : false;
    };
  }

  private static Limiter redisson(Target target, boolean retries) {
    var config = new Config();
    var urls = target.urls().toArray(String[]::new);
    var servers =
        switch (target.mode()) {
          case FIXED -> config.useSingleServer().setAddress(urls[0]);
          case SENTINEL ->
              config.useSentinelServers().setMasterName(MASTER).addSentinelAddress(urls);
          case CLUSTER -> config.useClusterServers().addNodeAddress(urls);
        };
    if (!retries) {
      servers.setRetryAttempts(0);
    }
    var client = Redisson.create(config);
    var configuredKeys = new ConcurrentHashMap<String, Boolean>();

    return (key, limit, seconds) -> {
      var limiter = client.getRateLimiter(key);
      // Redisson never resends trySetRate, so keep that command out of the load during a failover.
      configuredKeys.computeIfAbsent(
          key, unused -> limiter.trySetRate(RateType.OVERALL, limit, Duration.ofSeconds(seconds)));
      return limiter.tryAcquire() ? remaining(limiter) : false;
    };
  }

  /** Retries once, so that a closed connection does not hide a charge that was acknowledged. */
  private static long remaining(RRateLimiter limiter) {
    try {
      return limiter.availablePermits();
    } catch (WriteRedisConnectionException | RedisResponseTimeoutException closed) {
      return limiter.availablePermits();
    }
  }

  private static Object call(JsonNode line) {
    var name = line.get(0).asString();
    var target = Target.parse(line.get(1));
    try {
      return LIMITERS
          .computeIfAbsent(List.of(name, target), unused -> SETUPS.get(name).apply(target))
          .acquire(line.get(2).asString(), line.get(3).asInt(), line.get(4).asInt());
    } catch (RuntimeException error) {
      return error.getCause() == null ? error.toString() : error + ": " + error.getCause();
    }
  }

  private static void serve(InputStream input, OutputStream output) {
    var lines = new Scanner(input, UTF_8);
    var out = new PrintStream(output, true, UTF_8);
    out.println(JSON.writeValueAsString(new TreeSet<>(SETUPS.keySet())));
    while (lines.hasNextLine()) {
      var line = JSON.readTree(lines.nextLine());
      var answers = new ArrayList<>();
      for (int request = 0; request < line.get(5).asInt(); request++) {
        answers.add(call(line));
      }
      out.println(JSON.writeValueAsString(answers));
    }
  }

  public static void main(String[] arguments) throws IOException {
    if (arguments.length == 0) {
      serve(System.in, System.out);
      System.exit(0);
    }
    int port = Integer.parseInt(arguments[0]);
    try (var listener = new ServerSocket(port, 0, InetAddress.getLoopbackAddress())) {
      while (true) {
        var socket = listener.accept();
        var input = socket.getInputStream();
        var output = socket.getOutputStream();
        new Thread(() -> serve(input, output)).start();
      }
    }
  }
}
