package tollkeeper.spring;

import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.function.Function;
import java.util.function.Predicate;
import java.util.stream.Collectors;
import org.springframework.beans.factory.ListableBeanFactory;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnWebApplication;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Conditional;
import org.springframework.context.annotation.Configuration;
import org.springframework.core.Ordered;
import org.springframework.core.annotation.Order;
import org.springframework.core.env.Environment;
import org.springframework.http.server.PathContainer;
import org.springframework.http.server.reactive.ServerHttpRequest;
import org.springframework.web.cors.reactive.CorsUtils;
import org.springframework.web.server.ServerWebExchange;
import org.springframework.web.server.WebExceptionHandler;
import reactor.core.publisher.Mono;
import reactor.core.scheduler.Schedulers;
import tollkeeper.Decision;
import tollkeeper.Reply;
import tollkeeper.TollkeeperClient;

/** The filters for WebFlux. */
@Configuration(proxyBeanMethods = false)
@ConditionalOnWebApplication(type = ConditionalOnWebApplication.Type.REACTIVE)
class ReactiveConfiguration {
  @Bean
  @Conditional(FilterConditions.OnFilter.class)
  TollkeeperWebFilter tollkeeperWebFilter(
      TollkeeperClient client,
      TollkeeperProperties properties,
      ObjectProvider<ReactiveCallbacks> callbacks,
      ListableBeanFactory beans,
      Environment environment) {
    ReactiveCallbacks own = callbacks.getIfAvailable(() -> ReactiveCallbacks.NONE);
    Probes probes = Probes.find(properties, environment, "");
    Predicate<ServerWebExchange> isExempt =
        exchange -> {
          ServerHttpRequest request = exchange.getRequest();
          String path = request.getPath().pathWithinApplication().value();
          return CorsUtils.isPreFlightRequest(request)
              || probes.contains(request.getMethod().name(), path)
              || own.isExempt(exchange);
        };
    var limiter =
        new ReactiveLimiter(
            client.forApi(properties.api()),
            new Callbacks(isExempt, own::attributes, own, own),
            delayedMax(properties));
    return new TollkeeperWebFilter(limiter, properties.filter().order(), new ReactiveCors(beans));
  }

  /** The application's attributes and costs are not used, because they may need a principal. */
  @Bean
  @Conditional(FilterConditions.OnLoginFilter.class)
  TollkeeperWebFilter tollkeeperLoginFilter(
      TollkeeperClient client,
      TollkeeperProperties properties,
      ObjectProvider<ReactiveCallbacks> callbacks,
      ListableBeanFactory beans) {
    var form = new LoginForm(properties.login());
    String field = form.settings().usernameParameter();
    var login =
        new Callbacks(
            exchange ->
                !form.isSubmittedBy(
                    exchange.getRequest().getMethod().name(), decodedPath(exchange)),
            exchange -> exchange.getFormData().map(data -> form.attributes(data.getFirst(field))),
            ReactiveCallbacks.NONE,
            callbacks.getIfAvailable(() -> ReactiveCallbacks.NONE));
    var limiter =
        new ReactiveLimiter(client.forApi(form.settings().api()), login, delayedMax(properties));
    return new TollkeeperWebFilter(limiter, LoginForm.FILTER_ORDER, new ReactiveCors(beans));
  }

  @Bean
  ReactiveDenialHandler tollkeeperDenialHandler(ListableBeanFactory beans) {
    return new ReactiveDenialHandler(beans);
  }

  /** Handles a denial outside a controller. Spring Boot's error handler has the order -1. */
  @Bean
  @Order(-2)
  WebExceptionHandler tollkeeperDenialWebExceptionHandler() {
    return ReactiveDenialHandler::send;
  }

  /** Continues requests on Reactor's threads, because other code may block the common pool. */
  @Bean
  @Order(Ordered.HIGHEST_PRECEDENCE)
  TollkeeperClientCustomizer tollkeeperReactorExecutor() {
    return builder -> builder.executor(task -> Schedulers.parallel().schedule(task));
  }

  /** Returns the path as Spring Security matches it: decoded, and without path parameters. */
  static String decodedPath(ServerWebExchange exchange) {
    return exchange.getRequest().getPath().pathWithinApplication().elements().stream()
        .map(part -> part instanceof PathContainer.PathSegment name ? name.valueToMatch() : "/")
        .collect(Collectors.joining());
  }

  private static int delayedMax(TollkeeperProperties properties) {
    return Objects.requireNonNullElse(
        properties.filter().delayedMax(), ReactiveLimiter.DEFAULT_DELAYED_MAX);
  }

  @Configuration(proxyBeanMethods = false)
  @ConditionalOnWebApplication(type = ConditionalOnWebApplication.Type.REACTIVE)
  @ConditionalOnClass(name = "org.springframework.security.web.server.SecurityWebFilterChain")
  static class Security {
    @Bean
    ReactiveLogins tollkeeperLogins(TollkeeperProperties properties, ListableBeanFactory beans) {
      return new ReactiveLogins(new LoginForm(properties.login()), beans);
    }
  }

  /** Callbacks whose methods come from different sources. */
  private record Callbacks(
      Predicate<ServerWebExchange> exemption,
      Function<ServerWebExchange, Mono<Map<String, String>>> attributeSource,
      ReactiveCallbacks costSource,
      ReactiveCallbacks denialSource)
      implements ReactiveCallbacks {
    @Override
    public boolean isExempt(ServerWebExchange exchange) {
      return exemption.test(exchange);
    }

    @Override
    public Mono<Map<String, String>> attributes(ServerWebExchange exchange) {
      return attributeSource.apply(exchange);
    }

    @Override
    public Mono<Map<String, Long>> costs(ServerWebExchange exchange) {
      return costSource.costs(exchange);
    }

    @Override
    public Optional<Reply> onDenied(ServerWebExchange exchange, Decision decision) {
      return denialSource.onDenied(exchange, decision);
    }
  }
}
