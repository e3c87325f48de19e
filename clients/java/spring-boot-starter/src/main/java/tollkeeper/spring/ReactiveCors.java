package tollkeeper.spring;

import java.util.List;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Function;
import java.util.function.Supplier;
import org.springframework.beans.factory.ListableBeanFactory;
import org.springframework.http.HttpHeaders;
import org.springframework.http.HttpStatusCode;
import org.springframework.http.server.reactive.ServerHttpResponse;
import org.springframework.http.server.reactive.ServerHttpResponseDecorator;
import org.springframework.security.web.server.SecurityWebFilterChain;
import org.springframework.util.ClassUtils;
import org.springframework.util.function.SingletonSupplier;
import org.springframework.web.cors.reactive.CorsWebFilter;
import org.springframework.web.reactive.HandlerMapping;
import org.springframework.web.server.ResponseStatusException;
import org.springframework.web.server.ServerWebExchange;
import org.springframework.web.server.WebFilterChain;
import reactor.core.publisher.Flux;
import reactor.core.publisher.Mono;

/** The equivalent of {@link ServletCors} for WebFlux. */
final class ReactiveCors {
  private final Function<ServerWebExchange, Flux<CorsWebFilter>> securityFilters;
  private final Supplier<List<CorsWebFilter>> filters;
  private final Supplier<List<HandlerMapping>> mappings;

  ReactiveCors(ListableBeanFactory beans) {
    boolean hasSecurity =
        ClassUtils.isPresent(
            "org.springframework.security.web.server.SecurityWebFilterChain",
            getClass().getClassLoader());
    securityFilters = hasSecurity ? new SecurityChains(beans) : exchange -> Flux.empty();
    filters = lazily(beans, CorsWebFilter.class);
    mappings = lazily(beans, HandlerMapping.class);
  }

  /** Wraps a chain. If the response is committed without a call of the chain, adds the headers. */
  WebFilterChain addHeadersUnlessCalled(ServerWebExchange exchange, WebFilterChain chain) {
    if (exchange.getRequest().getHeaders().getOrigin() == null) {
      return chain;
    }
    AtomicBoolean isCalled = new AtomicBoolean();
    exchange.getResponse().beforeCommit(() -> isCalled.get() ? Mono.empty() : addHeaders(exchange));
    return next -> {
      isCalled.set(true);
      return chain.filter(next);
    };
  }

  private Mono<Void> addHeaders(ServerWebExchange exchange) {
    HttpHeaders headers = exchange.getResponse().getHeaders();
    ServerWebExchange headersOnly =
        exchange.mutate().response(new HeadersOnly(exchange.getResponse())).build();
    // A handler mapping adds the CORS headers when it finds a handler.
    Flux<Object> handlers =
        Flux.defer(() -> Flux.fromIterable(mappings.get()))
            .filter(mapping -> headers.getAccessControlAllowOrigin() == null)
            .concatMap(mapping -> mapping.getHandler(headersOnly));
    return Flux.defer(
            () -> securityFilters.apply(exchange).concatWith(Flux.fromIterable(filters.get())))
        .concatMap(filter -> filter.filter(headersOnly, _ -> Mono.empty()))
        .then(handlers.next())
        .then()
        // The response would have been an error such as 405, which has no CORS headers either.
        .onErrorComplete(ResponseStatusException.class)
        .doOnError(
            e -> Log.warnOnce("a denial has no CORS headers, because of " + e.getClass().getName()))
        .onErrorComplete();
  }

  private static <T> Supplier<List<T>> lazily(ListableBeanFactory beans, Class<T> type) {
    return SingletonSupplier.of(() -> beans.getBeanProvider(type).orderedStream().toList());
  }

  private static final class SecurityChains
      implements Function<ServerWebExchange, Flux<CorsWebFilter>> {
    private final Supplier<List<SecurityWebFilterChain>> chains;

    SecurityChains(ListableBeanFactory beans) {
      chains = lazily(beans, SecurityWebFilterChain.class);
    }

    @Override
    public Flux<CorsWebFilter> apply(ServerWebExchange exchange) {
      return Flux.fromIterable(chains.get())
          .filterWhen(chain -> chain.matches(exchange))
          .next()
          .flatMapMany(SecurityWebFilterChain::getWebFilters)
          .ofType(CorsWebFilter.class);
    }
  }

  /** A response that drops the 403 with which a CORS processor rejects an origin. */
  private static final class HeadersOnly extends ServerHttpResponseDecorator {
    HeadersOnly(ServerHttpResponse response) {
      super(response);
    }

    @Override
    public boolean setStatusCode(HttpStatusCode status) {
      return false;
    }
  }
}
