package tollkeeper.junit;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.IOException;
import java.io.InputStream;
import java.io.OutputStream;
import java.io.UncheckedIOException;
import java.net.HttpURLConnection;
import java.net.Proxy;
import java.net.URI;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/**
 * The server of a {@link TollkeeperTest}, on free loopback ports. The binary is {@code tollkeeper}
 * on the PATH, or the file that the environment variable {@code TOLLKEEPER_PROGRAM} names.
 */
public final class TollkeeperServer {
  /** The timeout for the server's startup, and for each admin request. */
  private static final int TIMEOUT_MILLIS = 60_000;

  private static final Pattern READY = Pattern.compile("binary (\\S+) .*?admin http://(\\S+)");

  private final String address;
  private final String adminAddress;

  private TollkeeperServer(String address, String adminAddress) {
    this.address = address;
    this.adminAddress = adminAddress;
  }

  /** Starts a server that runs until the JVM exits. */
  static TollkeeperServer start(Path policy) {
    try {
      Path log = Files.createTempFile("tollkeeper", ".log");
      log.toFile().deleteOnExit();
      Process process = launch(policy, log);
      Runtime.getRuntime().addShutdownHook(new Thread(process::destroyForcibly));
      var timeout = new CompletableFuture<Void>();
      timeout.completeOnTimeout(null, TIMEOUT_MILLIS, TimeUnit.MILLISECONDS);
      timeout.thenRun(process::destroyForcibly);
      Matcher ready = READY.matcher(Objects.toString(process.inputReader(UTF_8).readLine(), ""));
      timeout.cancel(false);
      if (!ready.find()) {
        process.destroyForcibly().onExit().join();
        throw new IllegalStateException("the server did not start: " + Files.readString(log));
      }
      return new TollkeeperServer(ready.group(1), ready.group(2));
    } catch (IOException e) {
      throw new UncheckedIOException(e);
    }
  }

  /** Returns the address of the binary protocol, as {@code HOST:PORT}. */
  public String address() {
    return address;
  }

  /** Returns the address of the admin API, as {@code HOST:PORT}. */
  public String adminAddress() {
    return adminAddress;
  }

  /** Deletes all counters, identities and overrides, and moves the clock to the next minute. */
  public void reset() {
    post("/v1/test/reset", "{}");
  }

  /** Moves the server's clock forward, with a resolution of one millisecond. */
  public void advance(Duration time) {
    post("/v1/test/advance", "{\"by\": \"" + time.toMillis() + "ms\"}");
  }

  /**
   * Posts JSON to a path of the admin API, such as {@code /v1/identities}, and returns the
   * response's JSON. Throws IllegalStateException if the server rejects the request.
   */
  public String post(String path, String json) {
    try {
      var url = URI.create("http://" + adminAddress + path).toURL();
      var connection = (HttpURLConnection) url.openConnection(Proxy.NO_PROXY);
      connection.setConnectTimeout(TIMEOUT_MILLIS);
      connection.setReadTimeout(TIMEOUT_MILLIS);
      connection.setDoOutput(true);
      connection.setRequestProperty("Accept", "application/json");
      connection.setRequestProperty("Content-Type", "application/json");
      try (OutputStream out = connection.getOutputStream()) {
        out.write(json.getBytes(UTF_8));
      }
      int status = connection.getResponseCode();
      if (status / 100 != 2) {
        throw new IllegalStateException(
            path + " responded with " + status + ": " + read(connection.getErrorStream()));
      }
      return read(connection.getInputStream());
    } catch (IOException e) {
      throw new UncheckedIOException(e);
    }
  }

  private static String read(InputStream body) throws IOException {
    try (body) {
      return body == null ? "" : new String(body.readAllBytes(), UTF_8);
    }
  }

  private static Process launch(Path policy, Path log) {
    String configured = System.getenv().getOrDefault("TOLLKEEPER_PROGRAM", "");
    String program = configured.isEmpty() ? "tollkeeper" : configured;
    var builder =
        new ProcessBuilder(
            program,
            "serve",
            "--for-tests",
            "--policy=" + policy,
            "--listen=127.0.0.1:0",
            "--admin=127.0.0.1:0");
    // The developer's own settings, such as a data directory, must not affect the test server.
    builder.environment().keySet().removeIf(name -> name.startsWith("TOLLKEEPER_"));
    try {
      return builder.redirectError(log.toFile()).start();
    } catch (IOException e) {
      throw new UncheckedIOException(
          "cannot run " + program + ": put tollkeeper on the PATH, or set TOLLKEEPER_PROGRAM", e);
    }
  }
}
