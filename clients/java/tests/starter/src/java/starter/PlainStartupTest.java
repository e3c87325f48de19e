package starter;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import java.lang.reflect.Method;
import java.lang.reflect.Proxy;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.Map;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import org.springframework.boot.autoconfigure.AutoConfigurations;
import org.springframework.boot.autoconfigure.ssl.SslAutoConfiguration;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import tollkeeper.Availability;
import tollkeeper.TollkeeperClient;
import tollkeeper.spring.RateLimitException;
import tollkeeper.spring.RateLimited;
import tollkeeper.spring.TollkeeperAutoConfiguration;

class PlainStartupTest {
  private final ApplicationContextRunner runner =
      new ApplicationContextRunner()
          .withConfiguration(
              AutoConfigurations.of(SslAutoConfiguration.class, TollkeeperAutoConfiguration.class))
          .withPropertyValues("tollkeeper.api=shop", "tollkeeper.servers=unix:/nonexistent");

  @TempDir Path directory;

  static class UnknownVariable {
    @RateLimited(api = "jobs", attributes = "{user: #usr}")
    void run(String user) {}
  }

  static class KeyInsteadOfMap {
    @RateLimited(api = "jobs", attributes = "#user")
    void run(String user) {}
  }

  static class PrivateMethod {
    @RateLimited("jobs")
    private void run() {}
  }

  static class NoApi {
    @RateLimited
    void run() {}
  }

  /** The type of a bean that is a JDK proxy, as a repository or an HTTP client is. */
  public interface Remote {
    @RateLimited(api = "jobs", attributes = "{user: #user}")
    String call(String user);
  }

  @Test
  void invalidAnnotationStopsTheStartup() {
    Map.of(
            UnknownVariable.class, "#usr is not one of",
            KeyInsteadOfMap.class, "must return a map",
            PrivateMethod.class, "must not be private",
            NoApi.class, "the API must be NAME")
        .forEach(
            (type, message) ->
                runner
                    .withBean(type)
                    .run(
                        context ->
                            assertThat(context.getStartupFailure())
                                .hasMessageContainingAll(type.getName() + ".run", message)));
  }

  @Test
  void methodFailsOpenOrClosed() {
    Class<?>[] types = {Remote.class};
    var remote = (Remote) Proxy.newProxyInstance(getClass().getClassLoader(), types, this::answer);
    var down = runner.withBean(Remote.class, () -> remote);
    down.withPropertyValues("tollkeeper.timeout=10ms")
        .run(context -> assertThat(context.getBean(Remote.class).call("ann")).isEqualTo("ok"));
    down.withPropertyValues("tollkeeper.timeout=10ms", "tollkeeper.when-unavailable=deny")
        .run(
            context ->
                assertThatThrownBy(() -> context.getBean(Remote.class).call("ann"))
                    .isInstanceOf(RateLimitException.class)
                    .hasMessageContaining("status 503"));
  }

  @Test
  void sslBundleIsUsed() throws Exception {
    for (String line : List.of("cert ca", "cert node 127.0.0.1", "cert client shop")) {
      assertThat(start(line).waitFor()).isZero();
    }
    Files.copy(Path.of("policy.toml"), directory.resolve("policy.toml"));
    Process server =
        start("serve --policy policy.toml --tls node --listen 127.0.0.1:0 --admin 127.0.0.1:0");
    try {
      String address = server.inputReader().readLine().replaceAll(".*binary (\\S+).*", "$1");
      String bundle = "spring.ssl.bundle.pem.limits.";
      runner
          .withPropertyValues(
              "tollkeeper.servers=" + address,
              "tollkeeper.timeout=60s",
              "tollkeeper.ssl.bundle=limits",
              bundle + "keystore.certificate=file:" + directory.resolve("shop/tls.crt"),
              bundle + "keystore.private-key=file:" + directory.resolve("shop/tls.key"),
              bundle + "truststore.certificate=file:" + directory.resolve("shop/ca.crt"))
          .run(
              context ->
                  assertThat(context.getBean(TollkeeperClient.class).probe())
                      .isEqualTo(Availability.AVAILABLE));
    } finally {
      server.destroyForcibly().waitFor();
    }
    runner
        .withPropertyValues("tollkeeper.ssl.bundle=unknown")
        .run(context -> assertThat(context.getStartupFailure()).hasMessageContaining("unknown"));
  }

  private Object answer(Object proxy, Method method, Object[] arguments) throws Exception {
    return method.getName().equals("call") ? "ok" : method.invoke(this, arguments);
  }

  private Process start(String line) throws Exception {
    var builder = new ProcessBuilder(System.getenv("TOLLKEEPER_PROGRAM"));
    builder.command().addAll(List.of(line.split(" ")));
    builder.environment().keySet().removeIf(name -> name.startsWith("TOLLKEEPER_"));
    return builder
        .directory(directory.toFile())
        .redirectError(ProcessBuilder.Redirect.DISCARD)
        .start();
  }
}
