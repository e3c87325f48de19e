package starter;

import static org.assertj.core.api.Assertions.assertThat;

import java.util.List;
import org.junit.jupiter.api.Test;
import org.springframework.test.context.TestPropertySource;

/** The default setup: one filter before Spring Security. */
@TestPropertySource(
    properties = {
      "tollkeeper.api=single",
      "management.health.defaults.enabled=false",
      "management.endpoint.health.probes.add-additional-paths=true",
      "server.forward-headers-strategy=native"
    })
abstract class OneFilterTest extends WebTest {
  @Test
  void onlyProbesAreExempt() {
    assertThat(statuses(3, () -> get("/actuator/health"))).containsExactly(200, 200, 429);
    for (String path :
        List.of("/actuator/health/liveness", "/actuator/health/readiness", "/livez")) {
      assertThat(get(path).statusCode()).as(path).isEqualTo(200);
      assertThat(get(path + "/x/..").statusCode()).as(path).isIn(400, 429);
    }
  }

  @Test
  void rejectionHasCorsHeaders() {
    var rejection = get("/api/items", "Origin", ORIGIN);
    assertThat(rejection.statusCode()).isEqualTo(400);
    assertThat(rejection.headers().allValues(ALLOW_ORIGIN)).containsExactly(ORIGIN);
  }

  @Test
  void healthIndicatorFollowsTheDefault() {
    assertThat(context.containsBean("tollkeeperHealthIndicator")).isFalse();
  }
}
