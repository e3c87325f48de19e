package starter;

import static org.assertj.core.api.Assertions.assertThat;

import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;
import org.springframework.boot.test.context.SpringBootTest;
import org.springframework.boot.test.system.CapturedOutput;
import org.springframework.boot.test.system.OutputCaptureExtension;

@SpringBootTest(
    classes = MvcApplication.class,
    webEnvironment = SpringBootTest.WebEnvironment.RANDOM_PORT)
class MvcOneFilterTest extends OneFilterTest {
  @Test
  void failureEventIsReportedWhateverTheStatus() {
    assertThat(statuses(3, () -> get("/token"))).containsExactly(200, 200, 429);
  }

  @Test
  @ExtendWith(OutputCaptureExtension.class)
  void proxyWarningAppearsOnlyIfCallersShareOneCounter(CapturedOutput log) {
    String path = "/open/annotated";
    assertThat(statuses(3, () -> get(path, "X-Forwarded-For", "198.51.100.7, 203.0.113.1")))
        .containsExactly(200, 200, 429);
    assertThat(get(path, "X-Forwarded-For", "203.0.113.2", "X-Real-IP", "10.0.0.1").statusCode())
        .isEqualTo(200);
    assertThat(log).doesNotContain("share one counter");
    get(path, "X-Real-IP", "203.0.113.3");
    assertThat(log).contains("share one counter", "server.forward-headers-strategy=native");
  }
}
