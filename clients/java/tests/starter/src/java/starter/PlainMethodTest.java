package starter;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.awaitility.Awaitility.await;

import java.security.Principal;
import java.time.DayOfWeek;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.function.Function;
import org.junit.jupiter.api.Nested;
import org.junit.jupiter.api.RepeatedTest;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.test.context.SpringBootTest;
import org.springframework.boot.test.system.CapturedOutput;
import org.springframework.boot.test.system.OutputCaptureExtension;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.annotation.Import;
import tollkeeper.junit.TollkeeperServer;
import tollkeeper.junit.TollkeeperTest;
import tollkeeper.spring.RateLimitException;
import tollkeeper.spring.RateLimited;

/** Tests the annotation and the JUnit extension without a web stack, Reactor or AspectJ. */
@SpringBootTest(
    classes = PlainMethodTest.Application.class,
    properties = "tollkeeper.filter.enabled=false")
@TollkeeperTest(policy = "policy.toml")
@ExtendWith(OutputCaptureExtension.class)
class PlainMethodTest {
  @Autowired Exports exports;
  @Autowired Jobs jobs;

  @Configuration(proxyBeanMethods = false)
  @EnableAutoConfiguration
  @Import({Exports.class, Jobs.class})
  static class Application {}

  static class Jobs implements Function<String, String> {
    @RateLimited(api = "jobs", attributes = "{user: #p0}")
    <T> T run(String user, Callable<T> body) throws Exception {
      return body.call();
    }

    @RateLimited(api = "jobs", attributes = "{user: #root.args[0]}")
    CompletableFuture<String> start(String user, CompletableFuture<String> work) {
      return work;
    }

    @RateLimited(api = "exports", attributes = "{user: #user}", costs = "{rows: #rows}")
    void export(Object user, Object rows) {}

    @RateLimited(api = "jobs", attributes = "{user: 'ann', tema: 'a'}", costs = "{rwos: 1}")
    void misspelledNames() {}

    @RateLimited("jbos")
    void misspelledApi() {}

    @Override
    @RateLimited("mail/send")
    public String apply(String text) {
      return text;
    }
  }

  /** The second repetition passes only if the extension has reset the server. */
  @RepeatedTest(2)
  void costsAreChargedPerAttribute(TollkeeperServer server) {
    assertThat(exports.export("ann", 6)).isEqualTo("6 rows");
    assertThatThrownBy(() -> exports.export("ann", 5))
        .isInstanceOfSatisfying(
            RateLimitException.class,
            denial -> assertThat(denial.decision().orElseThrow().binding()).hasValue("rows.hour"));
    assertThat(exports.exportLater("ann", 5)).isCompletedExceptionally();
    assertThat(exports.export("bob", 10)).isEqualTo("10 rows");
    server.advance(Duration.ofMinutes(62));
    assertThat(exports.export("ann", 10)).isEqualTo("10 rows");
  }

  @Test
  void annotationOnMethodNamesItsOwnClass() {
    assertThat(exports.mail()).isEqualTo("sent");
    assertThatThrownBy(exports::mail).isInstanceOf(RateLimitException.class);
    Function<String, String> bridged = jobs;
    assertThatThrownBy(() -> bridged.apply("text")).isInstanceOf(RateLimitException.class);
    assertThat(exports.toString()).contains("Exports");
  }

  @Test
  void invalidArgumentsAreRejected() {
    assertThatThrownBy(() -> exports.export("ann", 1.5)).hasMessageContaining("whole number");
    assertThatThrownBy(() -> exports.export(null, 1)).hasMessageContaining("status 400");
  }

  @Test
  void wrappersOfOneNameShareItsCounter() {
    Principal principal = () -> "ann";
    jobs.export("ann", 4);
    jobs.export(principal, Optional.of(3));
    jobs.export(Optional.of(principal), 2);
    jobs.export(Optional.of("ann"), 1);
    assertThatThrownBy(() -> jobs.export("ann", 1)).hasMessageContaining("the limit rows");
    assertThatThrownBy(() -> jobs.export(Optional.empty(), 1)).hasMessageContaining("status 400");
  }

  /** Each instance of an entity used to get its own counter, under a key such as User@1b6d3586. */
  @Test
  void attributeMustBeSimple() {
    for (Object user : List.of(new Object(), new byte[1], List.of("ann"))) {
      assertThatThrownBy(() -> jobs.export(user, 1)).hasMessageContaining("a simple value");
    }
    for (Object user : List.of(7L, new UUID(1, 2), DayOfWeek.MONDAY)) {
      jobs.export(user, 10);
      assertThatThrownBy(() -> jobs.export(user.toString(), 1))
          .hasMessageContaining("the limit rows");
    }
  }

  @Test
  void unusedNamesAreLoggedOnce(CapturedOutput output) {
    jobs.misspelledNames();
    jobs.misspelledNames();
    jobs.export("ann", 1);
    assertThat(output.getAll().lines().filter(line -> line.contains("is ignored")))
        .satisfiesExactly(
            line -> assertThat(line).contains("the attribute tema", "jobs uses only", "user"),
            line -> assertThat(line).contains("the meter rwos", "jobs uses only"));
  }

  @Test
  void unknownApiIsLoggedBeforeTheFirstCall(CapturedOutput output) {
    await().forever().until(() -> output.getAll().contains("cannot read the policy: jbos"));
    assertThatThrownBy(jobs::misspelledApi).hasMessageContaining("status 500");
  }

  @Test
  void permitIsHeldWhileTheMethodRuns() throws Exception {
    assertThatThrownBy(() -> jobs.run("nested", () -> jobs.run("nested", () -> "inner")))
        .hasMessageContaining("the limit running");
    assertThat(jobs.run("nested", () -> "done")).isEqualTo("done");
  }

  @Test
  void permitIsHeldUntilTheFutureEnds() {
    var work = new CompletableFuture<String>();
    var next = new CompletableFuture<String>();
    final var chained = jobs.start("later", work).thenCompose(done -> jobs.start("later", next));
    assertThat(jobs.start("later", next)).isCompletedExceptionally();
    work.complete("first");
    next.complete("second");
    assertThat(chained).isCompletedWithValue("second");

    var cancelled = new CompletableFuture<String>();
    jobs.start("later", cancelled).cancel(true);
    assertThat(cancelled).isCancelled();
    assertThat(jobs.start("later", next)).isCompletedWithValue("second");
  }

  @Nested
  class Reports {
    @Test
    void onlyFailuresAreCharged() throws Exception {
      assertThat(jobs.run("failing", () -> "done")).isEqualTo("done");
      assertThatThrownBy(() -> jobs.run("failing", () -> Integer.parseInt("x")))
          .isInstanceOf(NumberFormatException.class);
      assertThat(jobs.run("failing", () -> "done")).isEqualTo("done");
      jobs.start("failing", CompletableFuture.failedFuture(new IllegalStateException()));
      assertThatThrownBy(() -> jobs.run("failing", () -> "done"))
          .hasMessageContaining("the limit failures");
    }
  }
}
