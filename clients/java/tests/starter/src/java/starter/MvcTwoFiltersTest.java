package starter;

import static org.assertj.core.api.Assertions.assertThat;

import org.junit.jupiter.api.Test;
import org.springframework.beans.factory.support.DefaultListableBeanFactory;
import org.springframework.beans.factory.support.RootBeanDefinition;
import org.springframework.boot.autoconfigure.AutoConfigurations;
import org.springframework.boot.test.context.SpringBootTest;
import org.springframework.boot.test.context.runner.WebApplicationContextRunner;
import org.springframework.boot.test.system.CapturedOutput;
import org.springframework.core.Ordered;
import org.springframework.web.bind.annotation.ControllerAdvice;
import org.springframework.web.bind.annotation.ExceptionHandler;
import tollkeeper.spring.RateLimitException;
import tollkeeper.spring.TollkeeperAutoConfiguration;

@SpringBootTest(
    classes = MvcApplication.class,
    webEnvironment = SpringBootTest.WebEnvironment.RANDOM_PORT)
class MvcTwoFiltersTest extends TwoFiltersTest {
  @ControllerAdvice
  static class OwnHandler {
    @ExceptionHandler
    void handle(RateLimitException denial) {}
  }

  @Test
  void startupWarnsIfThereIsNoFormLogin(CapturedOutput output) {
    new WebApplicationContextRunner()
        .withConfiguration(AutoConfigurations.of(TollkeeperAutoConfiguration.class))
        .withPropertyValues(
            "tollkeeper.api=shop",
            "tollkeeper.login.api=logins",
            "tollkeeper.servers=unix:/nonexistent")
        .run(started -> assertThat(output).contains("Spring Security has no form login"));
  }

  @Test
  void handlerOfTheApplicationComesFirst() {
    Ordered ours = context.getBean("tollkeeperDenialHandler", Ordered.class);
    var beans = (DefaultListableBeanFactory) context.getAutowireCapableBeanFactory();
    assertThat(ours.getOrder()).isEqualTo(Ordered.HIGHEST_PRECEDENCE);
    beans.registerBeanDefinition("own", new RootBeanDefinition(OwnHandler.class));
    assertThat(ours.getOrder()).isEqualTo(Ordered.LOWEST_PRECEDENCE);
    beans.removeBeanDefinition("own");
  }
}
