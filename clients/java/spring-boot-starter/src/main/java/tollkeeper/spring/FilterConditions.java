package tollkeeper.spring;

import org.springframework.context.annotation.Condition;
import org.springframework.context.annotation.ConditionContext;
import org.springframework.core.env.Environment;
import org.springframework.core.type.AnnotatedTypeMetadata;

/** The conditions under which the web filters are registered. */
final class FilterConditions {
  private FilterConditions() {}

  /** Matches if there is an API for the whole application, and the filter is not disabled. */
  static class OnFilter implements Condition {
    @Override
    public boolean matches(ConditionContext context, AnnotatedTypeMetadata metadata) {
      Environment environment = context.getEnvironment();
      return environment.containsProperty("tollkeeper.api")
          && environment.getProperty("tollkeeper.filter.enabled", Boolean.class, true);
    }
  }

  /** Matches if there is an API for login attempts. */
  static class OnLoginFilter implements Condition {
    @Override
    public boolean matches(ConditionContext context, AnnotatedTypeMetadata metadata) {
      return context.getEnvironment().containsProperty("tollkeeper.login.api");
    }
  }

  static class OnAnyFilter implements Condition {
    @Override
    public boolean matches(ConditionContext context, AnnotatedTypeMetadata metadata) {
      return new OnFilter().matches(context, metadata)
          || new OnLoginFilter().matches(context, metadata);
    }
  }
}
