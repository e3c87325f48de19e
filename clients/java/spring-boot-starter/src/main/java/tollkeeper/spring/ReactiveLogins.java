package tollkeeper.spring;

import java.util.EnumSet;
import java.util.Set;
import org.springframework.beans.BeansException;
import org.springframework.beans.DirectFieldAccessor;
import org.springframework.beans.factory.ListableBeanFactory;
import org.springframework.beans.factory.SmartInitializingSingleton;
import org.springframework.security.web.server.SecurityWebFilterChain;
import org.springframework.security.web.server.WebFilterExchange;
import org.springframework.security.web.server.authentication.AuthenticationWebFilter;
import org.springframework.security.web.server.authentication.ServerAuthenticationFailureHandler;
import org.springframework.security.web.server.authentication.ServerAuthenticationSuccessHandler;
import org.springframework.security.web.server.authentication.ServerFormLoginAuthenticationConverter;
import org.springframework.security.web.server.authentication.ServerHttpBasicAuthenticationConverter;
import org.springframework.web.server.ServerWebExchange;
import tollkeeper.Login;
import tollkeeper.spring.LoginForm.Mechanism;

/**
 * Sets an exchange's {@link Login} result for Spring Security's form login. In WebFlux, Spring
 * Security publishes no authentication events, so this class wraps the form's success and failure
 * handlers. The handlers have setters but no getters, and are therefore read from their fields.
 */
final class ReactiveLogins implements SmartInitializingSingleton {
  private final LoginForm form;
  private final ListableBeanFactory beans;

  ReactiveLogins(LoginForm form, ListableBeanFactory beans) {
    this.form = form;
    this.beans = beans;
  }

  @Override
  public void afterSingletonsInstantiated() {
    Set<Mechanism> enabled = EnumSet.noneOf(Mechanism.class);
    for (SecurityWebFilterChain chain : beans.getBeanProvider(SecurityWebFilterChain.class)) {
      chain
          .getWebFilters()
          .ofType(AuthenticationWebFilter.class)
          .subscribe(filter -> observe(filter, enabled));
    }
    form.warnAboutMechanisms(enabled);
  }

  private void observe(AuthenticationWebFilter filter, Set<Mechanism> enabled) {
    try {
      var fields = new DirectFieldAccessor(filter);
      Object converter = fields.getPropertyValue("authenticationConverter");
      if (converter instanceof ServerHttpBasicAuthenticationConverter) {
        enabled.add(Mechanism.BASIC);
      } else if (converter instanceof ServerFormLoginAuthenticationConverter) {
        enabled.add(Mechanism.FORM);
        wrap(
            filter,
            (ServerAuthenticationSuccessHandler)
                fields.getPropertyValue("authenticationSuccessHandler"),
            (ServerAuthenticationFailureHandler)
                fields.getPropertyValue("authenticationFailureHandler"));
      }
    } catch (BeansException | ClassCastException e) {
      Log.warn("reports will lack login_result with this version of Spring Security: " + e);
    }
  }

  private void wrap(
      AuthenticationWebFilter filter,
      ServerAuthenticationSuccessHandler onSuccess,
      ServerAuthenticationFailureHandler onFailure) {
    filter.setAuthenticationSuccessHandler(
        (exchange, authentication) -> {
          setResult(exchange, Login.Result.SUCCESS);
          return onSuccess.onAuthenticationSuccess(exchange, authentication);
        });
    filter.setAuthenticationFailureHandler(
        (exchange, failure) -> {
          setResult(exchange, Login.Result.FAILURE);
          return onFailure.onAuthenticationFailure(exchange, failure);
        });
  }

  private void setResult(WebFilterExchange filtered, Login.Result result) {
    ServerWebExchange exchange = filtered.getExchange();
    form.warnIfUnchecked(
        exchange.getRequest().getMethod().name(), ReactiveConfiguration.decodedPath(exchange));
    if (exchange.getAttributes().get(Login.ATTRIBUTE) instanceof Login login) {
      login.setResult(result);
    }
  }
}
