package tollkeeper.spring;

import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.lang.reflect.Proxy;
import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import org.aopalliance.aop.Advice;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.Pointcut;
import org.springframework.aop.PointcutAdvisor;
import org.springframework.aop.ProxyMethodInvocation;
import org.springframework.aop.support.AopUtils;
import org.springframework.aop.support.StaticMethodMatcherPointcut;
import org.springframework.beans.factory.SmartInitializingSingleton;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.core.Ordered;
import org.springframework.core.annotation.AnnotatedElementUtils;
import org.springframework.core.annotation.AnnotationUtils;
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils;

/**
 * Finds the methods that have {@link RateLimited}, and intercepts their calls. A class is validated
 * as a whole when its first bean is created, so that a mistake stops the application's startup.
 */
final class RateLimitedAdvisor extends StaticMethodMatcherPointcut
    implements PointcutAdvisor, MethodInterceptor, Ordered, SmartInitializingSingleton {
  /** After method security, and before a transaction takes a connection. */
  private static final int ORDER = LOWEST_PRECEDENCE - 2;

  private final ConfigurableListableBeanFactory beans;
  private final Map<Class<?>, Map<Method, LimitedMethod>> classes = new ConcurrentHashMap<>();

  RateLimitedAdvisor(ConfigurableListableBeanFactory beans) {
    this.beans = beans;
    setClassFilter(type -> !methods(type).isEmpty());
  }

  /**
   * Fetches the policies, so that an unknown API is logged at startup, and so that when_unavailable
   * also applies to a method that is first called during an outage.
   */
  @Override
  public void afterSingletonsInstantiated() {
    classes.values().forEach(methods -> methods.values().forEach(LimitedMethod::prepare));
  }

  @Override
  public Pointcut getPointcut() {
    return this;
  }

  @Override
  public Advice getAdvice() {
    return this;
  }

  @Override
  public int getOrder() {
    return ORDER;
  }

  @Override
  public boolean matches(Method method, Class<?> type) {
    return find(method, type) != null;
  }

  @Override
  public Object invoke(MethodInvocation invocation) throws Throwable {
    Object target = invocation.getThis();
    LimitedMethod method = find(invocation.getMethod(), target.getClass());
    if (method == null) {
      // The target is itself a proxy.
      method = find(invocation.getMethod(), AopUtils.getTargetClass(target));
    }
    return method.invoke((ProxyMethodInvocation) invocation);
  }

  private LimitedMethod find(Method method, Class<?> type) {
    return methods(type).get(AopUtils.getMostSpecificMethod(method, ClassUtils.getUserClass(type)));
  }

  private Map<Method, LimitedMethod> methods(Class<?> type) {
    return classes.computeIfAbsent(ClassUtils.getUserClass(type), this::scan);
  }

  private Map<Method, LimitedMethod> scan(Class<?> type) {
    if (!AnnotationUtils.isCandidateClass(type, RateLimited.class)) {
      return Map.of();
    }
    RateLimited ofClass = AnnotatedElementUtils.findMergedAnnotation(type, RateLimited.class);
    Map<Method, LimitedMethod> methods = new HashMap<>();
    for (Method method :
        ReflectionUtils.getUniqueDeclaredMethods(type, ReflectionUtils.USER_DECLARED_METHODS)) {
      RateLimited annotation =
          AnnotatedElementUtils.findMergedAnnotation(method, RateLimited.class);
      if (annotation == null && isCoveredByClass(method)) {
        annotation = ofClass;
      }
      if (annotation != null) {
        // The methods of a JDK proxy are final, and have no parameter names.
        Method declared =
            Proxy.isProxyClass(type)
                ? ClassUtils.getInterfaceMethodIfPossible(method, type)
                : method;
        methods.put(
            AopUtils.getMostSpecificMethod(method, type),
            new LimitedMethod(declared, annotation, beans));
      }
    }
    return methods;
  }

  private static boolean isCoveredByClass(Method method) {
    return Modifier.isPublic(method.getModifiers())
        && !Modifier.isStatic(method.getModifiers())
        && !ReflectionUtils.isObjectMethod(method);
  }
}
