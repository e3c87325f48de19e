package starter;

import static org.assertj.core.api.Assertions.assertThat;

import java.time.Duration;
import java.util.List;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;
import org.springframework.boot.test.system.CapturedOutput;
import org.springframework.boot.test.system.OutputCaptureExtension;
import org.springframework.test.context.TestPropertySource;
import tollkeeper.junit.TollkeeperServer;

/** The README's setup: a lockout before Spring Security, and limits per user after it. */
@TestPropertySource(
    properties = {
      "tollkeeper.api=shop",
      "tollkeeper.filter.order=0",
      "tollkeeper.filter.exempt-probes=false",
      "tollkeeper.login.api=logins"
    })
@ExtendWith(OutputCaptureExtension.class)
abstract class TwoFiltersTest extends WebTest {
  @Test
  void principalIsLimitedUntilTheWindowEnds(TollkeeperServer server) {
    assertThat(statuses(3, () -> get("/api/items", "Authorization", ANN)))
        .containsExactly(200, 200, 429);
    server.advance(Duration.ofMinutes(62));
    assertThat(get("/api/items", "Authorization", ANN).statusCode()).isEqualTo(200);
  }

  @Test
  void spellingsShareTheLockout() {
    for (String name : List.of("ann", "Ann", " ann", "ann\t", "ANN ")) {
      assertThat(logIn("/login", name, "wrong").statusCode()).isEqualTo(302);
    }
    assertThat(logIn("/%6Cogin", "ann", "right").statusCode()).isEqualTo(429);
  }

  @Test
  void startupWarnsThatHttpBasicBypassesTheLockout(CapturedOutput output) {
    assertThat(output).containsOnlyOnce("HTTP Basic bypasses").doesNotContain("no form login");
  }

  @Test
  void propertyMakesProbesCount() {
    assertThat(statuses(3, () -> get("/actuator/health/liveness"))).containsExactly(200, 200, 429);
  }

  @Test
  void healthIndicatorExists() {
    assertThat(context.containsBean("tollkeeperHealthIndicator")).isTrue();
  }
}
