package tollkeeper.junit;

import java.util.List;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.test.context.ContextConfigurationAttributes;
import org.springframework.test.context.ContextCustomizer;
import org.springframework.test.context.ContextCustomizerFactory;
import org.springframework.test.context.MergedContextConfiguration;
import org.springframework.test.context.TestContextAnnotationUtils;

/**
 * Adds the policy to the key of Spring's context cache. Otherwise, a test could get a context whose
 * client is connected to another server. Only Spring loads this class.
 */
final class SpringContextPerPolicy implements ContextCustomizerFactory {
  @Override
  public ContextCustomizer createContextCustomizer(
      Class<?> testClass, List<ContextConfigurationAttributes> attributes) {
    TollkeeperTest test =
        TestContextAnnotationUtils.findMergedAnnotation(testClass, TollkeeperTest.class);
    return test == null ? null : new CacheKey(test.policy());
  }

  private record CacheKey(String policy) implements ContextCustomizer {
    @Override
    public void customizeContext(
        ConfigurableApplicationContext context, MergedContextConfiguration configuration) {}
  }
}
