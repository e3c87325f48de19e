package tollkeeper.spring;

import jakarta.servlet.DispatcherType;
import jakarta.servlet.Filter;
import jakarta.servlet.http.HttpServletRequest;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.function.Function;
import java.util.function.Predicate;
import org.springframework.beans.factory.ListableBeanFactory;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnWebApplication;
import org.springframework.boot.web.servlet.FilterRegistrationBean;
import org.springframework.boot.web.servlet.ServletListenerRegistrationBean;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Conditional;
import org.springframework.context.annotation.Configuration;
import org.springframework.core.Ordered;
import org.springframework.core.env.Environment;
import org.springframework.web.cors.CorsUtils;
import tollkeeper.Decision;
import tollkeeper.Reply;
import tollkeeper.TollkeeperClient;
import tollkeeper.servlet.ServletCallbacks;
import tollkeeper.servlet.TollkeeperFilter;
import tollkeeper.servlet.TollkeeperStatusFilter;

/** The filters for Spring MVC. */
@Configuration(proxyBeanMethods = false)
@ConditionalOnWebApplication(type = ConditionalOnWebApplication.Type.SERVLET)
class ServletConfiguration {
  private static final ServletCallbacks NO_CALLBACKS = request -> Map.of();

  @Bean
  @Conditional(FilterConditions.OnFilter.class)
  FilterRegistrationBean<TollkeeperFilter> tollkeeperFilter(
      TollkeeperClient client,
      TollkeeperProperties properties,
      ObjectProvider<ServletCallbacks> callbacks,
      ListableBeanFactory beans,
      Environment environment) {
    ServletCallbacks own = callbacks.getIfAvailable(() -> NO_CALLBACKS);
    Probes probes =
        Probes.find(
            properties, environment, environment.getProperty("spring.mvc.servlet.path", ""));
    Predicate<HttpServletRequest> isExempt =
        request ->
            CorsUtils.isPreFlightRequest(request)
                || isProbe(probes, request)
                || own.isExempt(request);
    return register(
        new TollkeeperFilter(
            client.forApi(properties.api()),
            new Callbacks(isExempt, own::attributes, own, own),
            delayedMax(properties),
            new ServletCors(beans)::addHeaders),
        properties.filter().order());
  }

  /** The application's attributes and costs are not used, because they may need a principal. */
  @Bean
  @Conditional(FilterConditions.OnLoginFilter.class)
  FilterRegistrationBean<TollkeeperFilter> tollkeeperLoginFilter(
      TollkeeperClient client,
      TollkeeperProperties properties,
      ObjectProvider<ServletCallbacks> callbacks,
      ListableBeanFactory beans,
      Environment environment) {
    var form = new LoginForm(properties.login());
    var login =
        new Callbacks(
            request -> !form.isSubmittedBy(request.getMethod(), decodedPath(request)),
            request -> form.attributes(request.getParameter(form.settings().usernameParameter())),
            NO_CALLBACKS,
            callbacks.getIfAvailable(() -> NO_CALLBACKS));
    return register(
        new TollkeeperFilter(
            client.forApi(form.settings().api()),
            login,
            delayedMax(properties),
            new ServletCors(beans)::addHeaders),
        Math.min(
            LoginForm.FILTER_ORDER,
            environment.getProperty("spring.security.filter.order", Integer.class, 0) - 1));
  }

  @Bean
  @Conditional(FilterConditions.OnAnyFilter.class)
  FilterRegistrationBean<TollkeeperStatusFilter> tollkeeperStatusFilter() {
    var registration = register(new TollkeeperStatusFilter(), Ordered.HIGHEST_PRECEDENCE);
    registration.setDispatcherTypes(DispatcherType.REQUEST, DispatcherType.ERROR);
    return registration;
  }

  @Bean
  @Conditional(FilterConditions.OnAnyFilter.class)
  ServletListenerRegistrationBean<TollkeeperStatusFilter> tollkeeperStatusListener() {
    return new ServletListenerRegistrationBean<>(new TollkeeperStatusFilter());
  }

  @Bean
  ServletDenialHandler tollkeeperDenialHandler(ListableBeanFactory beans) {
    return new ServletDenialHandler(beans);
  }

  @Bean
  FilterRegistrationBean<Filter> tollkeeperDenialFilter() {
    return register(ServletDenialHandler::filter, Ordered.HIGHEST_PRECEDENCE + 1);
  }

  static String decodedPath(HttpServletRequest request) {
    return request.getServletPath() + Objects.toString(request.getPathInfo(), "");
  }

  private static boolean isProbe(Probes probes, HttpServletRequest request) {
    String uri = request.getRequestURI();
    String context = request.getContextPath();
    return uri.startsWith(context)
        && probes.contains(request.getMethod(), uri.substring(context.length()));
  }

  private static int delayedMax(TollkeeperProperties properties) {
    return Objects.requireNonNullElse(
        properties.filter().delayedMax(), TollkeeperFilter.DEFAULT_DELAYED_MAX);
  }

  private static <T extends Filter> FilterRegistrationBean<T> register(T filter, int order) {
    var registration = new FilterRegistrationBean<>(filter);
    registration.setOrder(order);
    return registration;
  }

  @Configuration(proxyBeanMethods = false)
  @ConditionalOnWebApplication(type = ConditionalOnWebApplication.Type.SERVLET)
  @ConditionalOnClass(name = "org.springframework.security.web.SecurityFilterChain")
  static class Security {
    @Bean
    ServletLogins tollkeeperLogins(TollkeeperProperties properties, ListableBeanFactory beans) {
      return new ServletLogins(new LoginForm(properties.login()), beans);
    }
  }

  /** Callbacks whose methods come from different sources. */
  private record Callbacks(
      Predicate<HttpServletRequest> exemption,
      Function<HttpServletRequest, Map<String, String>> attributeSource,
      ServletCallbacks costSource,
      ServletCallbacks denialSource)
      implements ServletCallbacks {
    @Override
    public boolean isExempt(HttpServletRequest request) {
      return exemption.test(request);
    }

    @Override
    public Map<String, String> attributes(HttpServletRequest request) {
      return attributeSource.apply(request);
    }

    @Override
    public Map<String, Long> costs(HttpServletRequest request) {
      return costSource.costs(request);
    }

    @Override
    public Optional<Reply> onDenied(HttpServletRequest request, Decision decision) {
      return denialSource.onDenied(request, decision);
    }
  }
}
