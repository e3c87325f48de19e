package starter;

import jakarta.servlet.Filter;
import java.util.Collections;
import java.util.Objects;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.web.servlet.FilterRegistrationBean;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.annotation.Import;
import org.springframework.core.env.Environment;
import org.springframework.security.authentication.AuthenticationEventPublisher;
import org.springframework.security.authentication.BadCredentialsException;
import org.springframework.security.authentication.ProviderManager;
import org.springframework.security.authentication.UsernamePasswordAuthenticationToken;
import org.springframework.security.authentication.dao.DaoAuthenticationProvider;
import org.springframework.security.config.Customizer;
import org.springframework.security.config.annotation.web.builders.HttpSecurity;
import org.springframework.security.core.userdetails.UserDetailsService;
import org.springframework.security.crypto.password.PasswordEncoder;
import org.springframework.security.web.SecurityFilterChain;
import org.springframework.web.cors.UrlBasedCorsConfigurationSource;
import org.springframework.web.filter.CorsFilter;
import org.springframework.web.servlet.function.RouterFunction;
import org.springframework.web.servlet.function.RouterFunctions;
import org.springframework.web.servlet.function.ServerResponse;
import tollkeeper.servlet.ServletCallbacks;

@Configuration(proxyBeanMethods = false)
@EnableAutoConfiguration
@Import(Controllers.class)
class MvcApplication {
  private static UrlBasedCorsConfigurationSource cors(String pattern) {
    var source = new UrlBasedCorsConfigurationSource();
    source.registerCorsConfiguration(pattern, Controllers.cors());
    return source;
  }

  /** A manager that is created in this way publishes no events. */
  @Bean
  SecurityFilterChain security(HttpSecurity http, UserDetailsService users, PasswordEncoder encoder)
      throws Exception {
    var provider = new DaoAuthenticationProvider(users);
    provider.setPasswordEncoder(encoder);
    return http.securityMatcher("/api/**", "/login", "/error")
        .authenticationManager(new ProviderManager(provider))
        .authorizeHttpRequests(requests -> requests.anyRequest().authenticated())
        .cors(cors -> cors.configurationSource(cors("/api/**")))
        .formLogin(Customizer.withDefaults())
        .httpBasic(Customizer.withDefaults())
        .build();
  }

  @Bean
  FilterRegistrationBean<CorsFilter> lateCorsFilter() {
    var registration = new FilterRegistrationBean<>(new CorsFilter(cors("/open/filtered")));
    registration.addUrlPatterns("/open/filtered");
    return registration;
  }

  @Bean
  ServletCallbacks callbacks(Environment environment) {
    if (environment.containsProperty("tollkeeper.login.api")) {
      return request -> Collections.singletonMap("user", request.getRemoteUser());
    }
    return request ->
        Collections.singletonMap(
            "user",
            Objects.toString(request.getParameter("username"), request.getHeader("X-User")));
  }

  @Bean
  RouterFunction<ServerResponse> route(Exports exports, AuthenticationEventPublisher events) {
    return RouterFunctions.route()
        .GET("/export/route", request -> ServerResponse.ok().body(exports.export("route", 6)))
        .GET(
            "/token",
            request -> {
              events.publishAuthenticationFailure(
                  new BadCredentialsException("wrong"),
                  UsernamePasswordAuthenticationToken.unauthenticated("ann", "wrong"));
              return ServerResponse.ok().body("wrong password");
            })
        .build();
  }

  @Bean
  Filter exportFilter(Exports exports) {
    return (request, response, chain) -> {
      if ("filter".equals(request.getParameter("user"))) {
        exports.export("filter", 6);
      }
      chain.doFilter(request, response);
    };
  }
}
