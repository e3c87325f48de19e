package tollkeeper.gateway;

import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import org.springframework.cloud.gateway.filter.GatewayFilter;
import org.springframework.cloud.gateway.filter.factory.AbstractGatewayFilterFactory;
import org.springframework.cloud.gateway.filter.ratelimit.KeyResolver;
import org.springframework.web.server.ServerWebExchange;
import reactor.core.publisher.Mono;
import tollkeeper.Decision;
import tollkeeper.Reply;
import tollkeeper.TollkeeperClient;
import tollkeeper.spring.ReactiveCallbacks;
import tollkeeper.spring.ReactiveLimiter;

/** The factory of the route filter {@code Tollkeeper}, which enforces one API of the policy. */
public final class TollkeeperGatewayFilterFactory
    extends AbstractGatewayFilterFactory<TollkeeperGatewayFilterFactory.Config> {
  private final TollkeeperClient client;
  private final ReactiveCallbacks callbacks;
  private final int delayedMax;

  TollkeeperGatewayFilterFactory(
      TollkeeperClient client, ReactiveCallbacks callbacks, int delayedMax) {
    super(Config.class);
    this.client = client;
    this.callbacks = callbacks;
    this.delayedMax = delayedMax;
  }

  @Override
  public List<String> shortcutFieldOrder() {
    return List.of("api");
  }

  @Override
  public GatewayFilter apply(Config config) {
    if (config.api == null) {
      throw new IllegalArgumentException("the Tollkeeper filter needs the argument api");
    }
    ReactiveCallbacks own =
        config.keyResolver == null
            ? callbacks
            : new KeyCallbacks(callbacks, config.keyResolver, config.keyAttribute);
    ReactiveLimiter limiter = new ReactiveLimiter(client.forApi(config.api), own, delayedMax);
    return new PolicyFilter(config.api, own, limiter);
  }

  /** The filter's arguments. */
  public static final class Config {
    private String api;
    private KeyResolver keyResolver;
    private String keyAttribute = "key";

    /** Sets the API of the policy, as {@code API} or {@code API/CLASS}. */
    public Config setApi(String api) {
      this.api = api;
      return this;
    }

    /** Sets a resolver whose key is sent as an attribute. */
    public Config setKeyResolver(KeyResolver keyResolver) {
      this.keyResolver = keyResolver;
      return this;
    }

    /** Sets the name of the attribute for the resolver's key. The default is {@code key}. */
    public Config setKeyAttribute(String keyAttribute) {
      this.keyAttribute = keyAttribute;
      return this;
    }
  }

  /** The application's callbacks, with a resolver's key as one more attribute. */
  private record KeyCallbacks(ReactiveCallbacks base, KeyResolver resolver, String attribute)
      implements ReactiveCallbacks {
    @Override
    public Mono<Map<String, String>> attributes(ServerWebExchange exchange) {
      return base.attributes(exchange)
          .defaultIfEmpty(Map.of())
          .flatMap(
              others ->
                  resolver.resolve(exchange).map(key -> with(others, key)).defaultIfEmpty(others));
    }

    @Override
    public Mono<Map<String, Long>> costs(ServerWebExchange exchange) {
      return base.costs(exchange);
    }

    @Override
    public Optional<Reply> onDenied(ServerWebExchange exchange, Decision decision) {
      return base.onDenied(exchange, decision);
    }

    @Override
    public boolean isExempt(ServerWebExchange exchange) {
      return base.isExempt(exchange);
    }

    private Map<String, String> with(Map<String, String> others, String key) {
      Map<String, String> all = new HashMap<>(others);
      all.put(attribute, key);
      return all;
    }
  }
}
