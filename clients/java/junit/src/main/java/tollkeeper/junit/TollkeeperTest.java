package tollkeeper.junit;

import java.lang.annotation.Documented;
import java.lang.annotation.ElementType;
import java.lang.annotation.Inherited;
import java.lang.annotation.Retention;
import java.lang.annotation.RetentionPolicy;
import java.lang.annotation.Target;
import org.junit.jupiter.api.extension.ExtendWith;
import org.junit.jupiter.api.parallel.ResourceLock;

/**
 * Runs a test class against a real server, and resets the server before each test. Clients that are
 * created while the class runs connect to that server, whatever their settings are. To advance the
 * clock, declare a parameter of the type {@link TollkeeperServer}.
 *
 * <p>Classes with the same policy share a server, which stops when the JVM exits. If JUnit runs
 * tests in parallel, the annotated classes still run one at a time.
 */
@Documented
@Inherited
@Retention(RetentionPolicy.RUNTIME)
@Target(ElementType.TYPE)
@ExtendWith(TollkeeperExtension.class)
@ResourceLock("tollkeeper")
public @interface TollkeeperTest {
  /** The path of the policy, relative to the working directory. */
  String policy();
}
