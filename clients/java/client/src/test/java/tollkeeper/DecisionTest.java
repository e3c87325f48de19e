package tollkeeper;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.time.Duration;
import java.util.Map;
import java.util.Optional;
import org.junit.jupiter.api.Test;

/** Tests the decisions that users build for their unit tests. */
class DecisionTest {
  @Test
  void replyPrintsItsBodyAsText() {
    assertEquals(
        "Reply[status=429, headers=[Header[name=Content-Type, value=text/plain]], body=später]",
        Reply.of(429, "text/plain", "später").toString());
  }

  private static final Duration WAIT = Duration.ofSeconds(3);

  @Test
  void decisionAllowsByDefault() {
    LimitState state = new LimitState(true, 10, 9, Duration.ZERO);
    try (Decision decision =
        Decision.builder().limit("calls", state).tier("pro").delay(WAIT).build()) {
      assertTrue(decision.allowed());
      assertFalse(decision.failedOpen() || decision.local());
      assertEquals(Optional.of("calls"), decision.binding());
      assertEquals(Map.of("calls", state), decision.limits());
      assertEquals(Optional.of("pro"), decision.tier());
      assertEquals(Optional.empty(), decision.account());
      assertEquals(WAIT, decision.delay());
      assertEquals(Duration.ZERO, decision.retryAfter());
      assertEquals(200, decision.reply().status());
    }
  }

  @Test
  void denialHasItsLimitAndItsWait() {
    Decision decision = Decision.builder().deny("calls", WAIT).build();
    assertFalse(decision.allowed() || decision.never());
    assertEquals(Optional.of("calls"), decision.binding());
    assertEquals(WAIT, decision.retryAfter());
    assertEquals(429, decision.reply().status());
    assertTrue(Decision.builder().denyForever("size").build().never());
  }
}
