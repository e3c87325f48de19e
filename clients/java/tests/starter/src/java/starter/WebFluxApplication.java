package starter;

import java.util.Collections;
import java.util.Map;
import java.util.Objects;
import java.util.function.Supplier;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.annotation.Import;
import org.springframework.core.env.Environment;
import org.springframework.security.config.Customizer;
import org.springframework.security.config.web.server.ServerHttpSecurity;
import org.springframework.security.web.server.SecurityWebFilterChain;
import org.springframework.security.web.server.util.matcher.ServerWebExchangeMatchers;
import org.springframework.web.cors.reactive.CorsWebFilter;
import org.springframework.web.cors.reactive.UrlBasedCorsConfigurationSource;
import org.springframework.web.reactive.function.server.RouterFunction;
import org.springframework.web.reactive.function.server.RouterFunctions;
import org.springframework.web.reactive.function.server.ServerResponse;
import org.springframework.web.server.WebFilter;
import reactor.core.publisher.Flux;
import reactor.core.publisher.Mono;
import tollkeeper.spring.RateLimited;
import tollkeeper.spring.ReactiveCallbacks;

@Configuration(proxyBeanMethods = false)
@EnableAutoConfiguration
@Import({Controllers.class, WebFluxApplication.Jobs.class})
class WebFluxApplication {
  @RateLimited(api = "jobs", attributes = "{user: #user}")
  static class Jobs {
    public Mono<String> one(String user, Supplier<Mono<String>> body) {
      return body.get();
    }

    public Flux<String> many(String user, Flux<String> values) {
      return values;
    }
  }

  private static UrlBasedCorsConfigurationSource cors(String pattern) {
    var source = new UrlBasedCorsConfigurationSource();
    source.registerCorsConfiguration(pattern, Controllers.cors());
    return source;
  }

  @Bean
  SecurityWebFilterChain security(ServerHttpSecurity http) {
    return http.securityMatcher(ServerWebExchangeMatchers.pathMatchers("/api/**", "/login"))
        .authorizeExchange(exchanges -> exchanges.anyExchange().authenticated())
        .cors(cors -> cors.configurationSource(cors("/api/**")))
        .formLogin(Customizer.withDefaults())
        .httpBasic(Customizer.withDefaults())
        .build();
  }

  @Bean
  WebFilter exportFilter(Exports exports) {
    return (exchange, chain) ->
        "filter".equals(exchange.getRequest().getQueryParams().getFirst("user"))
            ? Mono.fromFuture(exports.exportLater("filter", 6)).then(chain.filter(exchange))
            : chain.filter(exchange);
  }

  /** Such a filter rejects the preflights of paths that it does not know. */
  @Bean
  CorsWebFilter lateCorsFilter() {
    var source = cors("/open/filtered");
    return new CorsWebFilter(
        exchange ->
            exchange.getRequest().getMethod().matches("OPTIONS")
                ? Controllers.cors()
                : source.getCorsConfiguration(exchange));
  }

  @Bean
  ReactiveCallbacks callbacks(Environment environment) {
    if (environment.containsProperty("tollkeeper.login.api")) {
      return exchange -> exchange.getPrincipal().map(user -> Map.of("user", user.getName()));
    }
    return exchange -> {
      String header = exchange.getRequest().getHeaders().getFirst("X-User");
      return exchange
          .getFormData()
          .map(
              form ->
                  Collections.singletonMap(
                      "user", Objects.toString(form.getFirst("username"), header)));
    };
  }

  @Bean
  RouterFunction<ServerResponse> route(Exports exports) {
    return RouterFunctions.route()
        .GET("/export/route", request -> ServerResponse.ok().bodyValue(exports.export("route", 6)))
        .build();
  }
}
