package tollkeeper.spring;

import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.math.BigDecimal;
import java.security.Principal;
import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;
import java.util.function.Supplier;
import org.springframework.aop.ProxyMethodInvocation;
import org.springframework.beans.BeanUtils;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.core.KotlinDetector;
import org.springframework.expression.ParseException;
import org.springframework.util.ClassUtils;
import org.springframework.util.function.SingletonSupplier;
import tollkeeper.HttpLimiter;
import tollkeeper.Request;
import tollkeeper.TollkeeperClient;

/** A method with {@link RateLimited}: its validated settings, and how its calls are made. */
final class LimitedMethod {
  private static final boolean HAS_REACTOR =
      ClassUtils.isPresent("reactor.core.publisher.Flux", LimitedMethod.class.getClassLoader());

  private final String name;
  private final MethodExpression attributes;
  private final MethodExpression costs;

  /** The default route. A check needs a route unless it names a class. */
  private final Map<String, String> route;

  /** The limiter is created later, because beans are proxied before the client can exist. */
  private final Supplier<HttpLimiter> limiter;

  LimitedMethod(Method method, RateLimited annotation, ConfigurableListableBeanFactory beans) {
    name = ClassUtils.getQualifiedMethodName(method);
    try {
      requireInterceptable(method);
      String api = beans.resolveEmbeddedValue(annotation.api());
      if (api == null || api.contains("${")) {
        throw new IllegalArgumentException("cannot resolve " + annotation.api());
      }
      // The builder validates the name.
      TollkeeperClient.builder().api(api);
      route =
          api.contains("/") ? Map.of() : Map.of("method", "POST", "path", "/" + method.getName());
      attributes = new MethodExpression(annotation.attributes(), method, beans);
      costs = new MethodExpression(annotation.costs(), method, beans);
      limiter =
          SingletonSupplier.of(
              () -> new HttpLimiter(beans.getBean(TollkeeperClient.class).forApi(api), 0));
    } catch (IllegalArgumentException | ParseException e) {
      throw new IllegalStateException("invalid @RateLimited on " + name + ": " + e.getMessage(), e);
    }
  }

  /** Creates the limiter, which fetches the API's policy in the background. */
  void prepare() {
    limiter.get();
  }

  Object invoke(ProxyMethodInvocation invocation) throws Throwable {
    Object target = invocation.getThis();
    Object[] arguments = invocation.getArguments();
    Map<String, String> values = new HashMap<>(route);
    values.putAll(attributes.evaluate(target, arguments, this::toAttribute));
    var request = new Request(values, costs.evaluate(target, arguments, this::toCost), false);
    var call = new MethodCall(name, limiter.get(), request, invocation);
    Class<?> type = invocation.getMethod().getReturnType();
    if (type == CompletableFuture.class || type == CompletionStage.class) {
      return call.asFuture(!HAS_REACTOR || ReactiveMethodCall.mayBlock());
    }
    if (HAS_REACTOR && ReactiveMethodCall.isReactive(type)) {
      return new ReactiveMethodCall(call, type).result();
    }
    return call.blocking();
  }

  /** The text of another object may differ for one user, or be the same for all users. */
  private String toAttribute(Object value) {
    if (value instanceof Principal principal) {
      return principal.getName();
    }
    if (!BeanUtils.isSimpleValueType(value.getClass())) {
      throw new IllegalArgumentException(
          "an attribute of %s must be a simple value such as a string or a number, but is a %s"
              .formatted(name, value.getClass().getTypeName()));
    }
    return value.toString();
  }

  private long toCost(Object value) {
    try {
      return new BigDecimal(value.toString()).longValueExact();
    } catch (NumberFormatException | ArithmeticException e) {
      throw new IllegalArgumentException(
          "a cost of " + name + " must be a whole number, but is " + value, e);
    }
  }

  private static void requireInterceptable(Method method) {
    if ((method.getModifiers() & (Modifier.PRIVATE | Modifier.STATIC | Modifier.FINAL)) != 0) {
      throw new IllegalArgumentException("the method must not be private, static or final");
    }
    if (KotlinDetector.isSuspendingFunction(method)) {
      throw new IllegalArgumentException("suspending functions are not supported");
    }
  }
}
