package tollkeeper.gateway;

import java.lang.System.Logger.Level;
import java.util.Set;
import java.util.stream.Collectors;
import org.springframework.cloud.gateway.event.RefreshRoutesResultEvent;
import org.springframework.cloud.gateway.filter.GatewayFilter;
import org.springframework.cloud.gateway.filter.OrderedGatewayFilter;
import org.springframework.cloud.gateway.filter.factory.SpringCloudCircuitBreakerFilterFactory;
import org.springframework.cloud.gateway.route.Route;
import org.springframework.cloud.gateway.route.RouteLocator;
import org.springframework.context.ApplicationListener;
import org.springframework.core.annotation.AnnotationAwareOrderComparator;

/** The warning about routes whose circuit breaker can skip the filter {@code Tollkeeper}. */
final class FilterOrderWarning implements ApplicationListener<RefreshRoutesResultEvent> {
  private static final System.Logger LOGGER = System.getLogger("tollkeeper");

  /** The ids of the current routes that have had the warning. Service discovery refreshes often. */
  private Set<String> warned = Set.of();

  @Override
  public void onApplicationEvent(RefreshRoutesResultEvent event) {
    if (event.isSuccess() && event.getSource() instanceof RouteLocator locator) {
      locator
          .getRoutes()
          .filter(FilterOrderWarning::hasBreakerBeforePolicy)
          .map(Route::getId)
          .collect(Collectors.toSet())
          .subscribe(this::warn);
    }
  }

  private synchronized void warn(Set<String> ids) {
    for (String id : ids) {
      if (!warned.contains(id)) {
        LOGGER.log(
            Level.WARNING,
            "tollkeeper: the route "
                + id
                + " has CircuitBreaker before Tollkeeper, so an open circuit skips the check, and"
                + " a delay or a denial can count as a failure: put Tollkeeper first");
      }
    }
    warned = ids;
  }

  private static boolean hasBreakerBeforePolicy(Route route) {
    return route.getFilters().stream()
        .sorted(AnnotationAwareOrderComparator.INSTANCE)
        .map(FilterOrderWarning::unwrap)
        .dropWhile(filter -> !isBreaker(filter))
        .anyMatch(PolicyFilter.class::isInstance);
  }

  /** The gateway's circuit breaker filter has an anonymous class. */
  private static boolean isBreaker(GatewayFilter filter) {
    return filter.getClass().getEnclosingClass() == SpringCloudCircuitBreakerFilterFactory.class;
  }

  private static GatewayFilter unwrap(GatewayFilter filter) {
    return filter instanceof OrderedGatewayFilter ordered ? unwrap(ordered.getDelegate()) : filter;
  }
}
