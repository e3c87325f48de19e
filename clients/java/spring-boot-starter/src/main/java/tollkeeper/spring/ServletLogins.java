package tollkeeper.spring;

import jakarta.servlet.Filter;
import jakarta.servlet.FilterChain;
import jakarta.servlet.ServletException;
import jakarta.servlet.ServletRequest;
import jakarta.servlet.ServletResponse;
import jakarta.servlet.http.HttpServletRequest;
import java.io.IOException;
import java.util.EnumSet;
import java.util.Set;
import org.springframework.beans.BeansException;
import org.springframework.beans.DirectFieldAccessor;
import org.springframework.beans.factory.ListableBeanFactory;
import org.springframework.beans.factory.SmartInitializingSingleton;
import org.springframework.context.ApplicationListener;
import org.springframework.core.Ordered;
import org.springframework.security.authentication.UsernamePasswordAuthenticationToken;
import org.springframework.security.authentication.event.AbstractAuthenticationEvent;
import org.springframework.security.authentication.event.AbstractAuthenticationFailureEvent;
import org.springframework.security.authentication.event.AuthenticationSuccessEvent;
import org.springframework.security.authentication.event.InteractiveAuthenticationSuccessEvent;
import org.springframework.security.web.SecurityFilterChain;
import org.springframework.security.web.authentication.AbstractAuthenticationProcessingFilter;
import org.springframework.security.web.authentication.AuthenticationFailureHandler;
import org.springframework.security.web.authentication.UsernamePasswordAuthenticationFilter;
import org.springframework.security.web.authentication.www.BasicAuthenticationFilter;
import org.springframework.util.Assert;
import tollkeeper.Login;
import tollkeeper.spring.LoginForm.Mechanism;

/**
 * Sets a request's {@link Login} result from Spring Security's authentication events. An event does
 * not name its request, so this class is also a filter that remembers the thread's request.
 *
 * <p>Only a login filter's success counts. HTTP Basic or a remember-me cookie authenticates the
 * caller's own account, which must not clear the lockout of the account named in the form.
 */
final class ServletLogins
    implements Filter,
        Ordered,
        ApplicationListener<AbstractAuthenticationEvent>,
        SmartInitializingSingleton {
  private final ThreadLocal<HttpServletRequest> current = new ThreadLocal<>();
  private final LoginForm form;
  private final ListableBeanFactory beans;

  ServletLogins(LoginForm form, ListableBeanFactory beans) {
    this.form = form;
    this.beans = beans;
  }

  @Override
  public void afterSingletonsInstantiated() {
    Set<Mechanism> enabled = EnumSet.noneOf(Mechanism.class);
    for (SecurityFilterChain chain : beans.getBeanProvider(SecurityFilterChain.class)) {
      for (Filter filter : chain.getFilters()) {
        if (filter instanceof UsernamePasswordAuthenticationFilter formFilter) {
          enabled.add(Mechanism.FORM);
          observeFailures(formFilter);
        } else if (filter instanceof BasicAuthenticationFilter) {
          enabled.add(Mechanism.BASIC);
        }
      }
    }
    form.warnAboutMechanisms(enabled);
  }

  @Override
  public int getOrder() {
    return Ordered.HIGHEST_PRECEDENCE + 1;
  }

  @Override
  public void doFilter(ServletRequest request, ServletResponse response, FilterChain chain)
      throws IOException, ServletException {
    current.set(request instanceof HttpServletRequest http ? http : null);
    try {
      chain.doFilter(request, response);
    } finally {
      current.remove();
    }
  }

  @Override
  public void onApplicationEvent(AbstractAuthenticationEvent event) {
    HttpServletRequest request = current.get();
    if (request == null) {
      return;
    }
    if (!(request.getAttribute(Login.ATTRIBUTE) instanceof Login login)) {
      return;
    }
    if (event instanceof InteractiveAuthenticationSuccessEvent success
        && AbstractAuthenticationProcessingFilter.class.isAssignableFrom(
            success.getGeneratedBy())) {
      login.setResult(Login.Result.SUCCESS);
    } else if (event instanceof AuthenticationSuccessEvent) {
      // One authentication manager may accept what another has rejected.
      login.setResult(Login.Result.UNKNOWN);
    } else if (event instanceof AbstractAuthenticationFailureEvent
        && event.getAuthentication() instanceof UsernamePasswordAuthenticationToken) {
      login.setResult(Login.Result.FAILURE);
    }
  }

  /**
   * Wraps the form's failure handler, because an application's own ProviderManager publishes no
   * events, and no manager publishes one for an unknown type of exception.
   */
  private void observeFailures(UsernamePasswordAuthenticationFilter filter) {
    try {
      var handler =
          (AuthenticationFailureHandler)
              new DirectFieldAccessor(filter).getPropertyValue("failureHandler");
      Assert.notNull(handler, "the filter is a proxy");
      filter.setAuthenticationFailureHandler(
          (request, response, failure) -> {
            form.warnIfUnchecked(request.getMethod(), ServletConfiguration.decodedPath(request));
            if (request.getAttribute(Login.ATTRIBUTE) instanceof Login login) {
              login.setResult(Login.Result.FAILURE);
            }
            handler.onAuthenticationFailure(request, response, failure);
          });
    } catch (BeansException | ClassCastException | IllegalArgumentException e) {
      Log.warn("a failed login is reported only if Spring Security publishes its event: " + e);
    }
  }
}
