package tollkeeper.spring;

import java.util.Objects;
import java.util.stream.Stream;
import org.springframework.beans.factory.ListableBeanFactory;
import org.springframework.core.Ordered;
import org.springframework.web.bind.annotation.ControllerAdvice;
import org.springframework.web.method.annotation.ExceptionHandlerMethodResolver;

/**
 * The base of the controller advice that sends the response of a {@link RateLimitException}. The
 * advice precedes an application's handler for all exceptions, which would respond with 500, but
 * follows a handler for this exception.
 */
abstract class DenialHandler implements Ordered {
  private static final int CAUSES_MAX = 16;

  private final ListableBeanFactory beans;

  DenialHandler(ListableBeanFactory beans) {
    this.beans = beans;
  }

  @Override
  public int getOrder() {
    boolean hasOwnHandler =
        Stream.of(beans.getBeanNamesForAnnotation(ControllerAdvice.class))
            .map(beans::getType)
            .filter(type -> type != null && !DenialHandler.class.isAssignableFrom(type))
            .anyMatch(DenialHandler::handlesDenials);
    return hasOwnHandler ? LOWEST_PRECEDENCE : HIGHEST_PRECEDENCE;
  }

  /** Returns the denial that is the error or one of its causes, or null. */
  static RateLimitException findDenial(Throwable error) {
    return Stream.iterate(error, Objects::nonNull, Throwable::getCause)
        .limit(CAUSES_MAX)
        .filter(RateLimitException.class::isInstance)
        .map(RateLimitException.class::cast)
        .findFirst()
        .orElse(null);
  }

  private static boolean handlesDenials(Class<?> advice) {
    var handlers = new ExceptionHandlerMethodResolver(advice);
    return !Objects.equals(
        handlers.resolveMethodByExceptionType(RateLimitException.class),
        handlers.resolveMethodByExceptionType(RuntimeException.class));
  }
}
