package tollkeeper.spring;

import java.lang.annotation.Documented;
import java.lang.annotation.ElementType;
import java.lang.annotation.Inherited;
import java.lang.annotation.Retention;
import java.lang.annotation.RetentionPolicy;
import java.lang.annotation.Target;
import org.springframework.core.annotation.AliasFor;

/**
 * Checks each call of a bean's method, and throws {@link RateLimitException} if the call is denied.
 * On a class, the annotation applies to each public method that has no annotation of its own.
 *
 * <pre>{@code
 * @RateLimited(api = "exports", attributes = "{user: #user}", costs = "{rows: #ids.size()}")
 * public Report export(String user, List<Long> ids) { ... }
 * }</pre>
 *
 * <p>A method that returns a {@code CompletableFuture} or a reactive type fails its result instead
 * of throwing, and holds its permit until the result completes. A reactive method is checked and
 * called at each subscription. As with {@code @Transactional}, a call from the same bean is not
 * intercepted.
 *
 * <p>The expressions are SpEL. They can use the parameters ({@code #name} or {@code #p0}), beans
 * ({@code @name}), and {@code #root.methodName}, {@code #root.args} and {@code #root.target}.
 */
@Documented
@Inherited
@Retention(RetentionPolicy.RUNTIME)
@Target({ElementType.METHOD, ElementType.TYPE})
public @interface RateLimited {
  /** An alias for {@link #api}. */
  @AliasFor("api")
  String value() default "";

  /** The API of the policy, as {@code API} or {@code API/CLASS}. Placeholders are resolved. */
  @AliasFor("value")
  String api() default "";

  /**
   * An expression for a map of attributes. A value is a string, a number or another simple value, a
   * {@code Principal}, or an {@code Optional} of these. Nulls are not sent. Unless {@link #api}
   * names a class, {@code method} is POST and {@code path} is / and the method's name.
   */
  String attributes() default "";

  /** An expression for a map from meters to whole numbers. By default, a call is one request. */
  String costs() default "";
}
