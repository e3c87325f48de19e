package tollkeeper;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static org.junit.jupiter.api.Assumptions.assumeTrue;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.locks.LockSupport;
import java.util.regex.Pattern;
import java.util.stream.Stream;

/** A real server for tests. The environment variable TOLLKEEPER names the binary. */
public final class TestServer implements AutoCloseable {
  /** A timeout that no call reaches just because the machine is slow. */
  public static final Duration PATIENCE = Duration.ofSeconds(60);

  /** A loopback address of its own, so that no other process competes for the server's ports. */
  final String host;

  private final Path directory;
  private final Process process;

  private TestServer(Path parent, String host, String policy, List<String> flags)
      throws IOException {
    this.host = host;
    directory = Files.createTempDirectory(parent, "server");
    Files.writeString(directory.resolve("policy.toml"), policy);
    Files.writeString(directory.resolve("token"), "the-admin-token-of-the-tests");
    List<String> words = new ArrayList<>(List.of("serve", "--policy", "policy.toml"));
    words.addAll(flags.contains("--listen") ? List.of() : List.of("--listen", address()));
    words.addAll(List.of("--admin", host + ":7441"));
    words.addAll(List.of("--admin-token-file", "token", "--workers", "1", "--max-keys", "10000"));
    words.addAll(List.of("--max-connections", "200"));
    words.addAll(flags);
    process = program(directory, words).redirectOutput(directory.resolve("log").toFile()).start();
  }

  /** Starts a standalone server, and waits until it is ready. */
  public static TestServer start(Path directory, String policy) throws IOException {
    return start(directory, newHost(), policy);
  }

  static TestServer start(Path directory, String host, String policy, String... flags)
      throws IOException {
    return new TestServer(directory, host, policy, List.of(flags)).awaitReady();
  }

  static List<TestServer> cluster(Path directory, String policy) throws IOException {
    List<TestServer> nodes = new ArrayList<>();
    StringBuilder init = new StringBuilder("cluster init");
    for (int id = 1; id <= 3; id++) {
      String host = newHost();
      String flags =
          "--cluster shop --data data --fsync os --log-max-bytes 128MiB"
              + " --node-id %d --peer-listen %s:7442".formatted(id, host);
      nodes.add(new TestServer(directory, host, policy, List.of(flags.split(" "))));
      init.append(" --member ").append(id).append('=').append(host).append(":7442");
    }
    until("the cluster exists", () -> nodes.getFirst().admin(init.toString()) != null);
    nodes.forEach(TestServer::awaitReady);
    return nodes;
  }

  /** Waits for a condition. An exception counts as false. */
  public static void until(String what, Callable<Boolean> condition) {
    long deadline = System.nanoTime() + PATIENCE.toNanos();
    Exception last = null;
    while (System.nanoTime() - deadline < 0) {
      try {
        if (condition.call()) {
          return;
        }
      } catch (Exception e) {
        last = e;
      }
      LockSupport.parkNanos(20_000_000);
    }
    throw new AssertionError("waited in vain until " + what, last);
  }

  /** Returns an address at which nothing listens. */
  public static String deadAddress() {
    return newHost() + ":7440";
  }

  static String newHost() {
    ThreadLocalRandom random = ThreadLocalRandom.current();
    return "127.%d.%d.%d"
        .formatted(random.nextInt(1, 255), random.nextInt(256), random.nextInt(1, 255));
  }

  /** Runs a command of the binary, and returns its standard output. */
  static String run(Path directory, String line) throws IOException {
    Process command =
        program(directory, List.of(line.split(" "))).redirectErrorStream(false).start();
    String output = new String(command.getInputStream().readAllBytes(), UTF_8).strip();
    String errors = new String(command.getErrorStream().readAllBytes(), UTF_8);
    if (command.onExit().join().exitValue() != 0) {
      throw new IOException(line + ": " + output + errors);
    }
    return output;
  }

  /** Returns the address of the binary protocol. */
  public String address() {
    return host + ":7440";
  }

  /** Returns a builder for a client of this server. */
  public TollkeeperClient.Builder client() {
    return TollkeeperClient.builder().servers(address()).timeout(PATIENCE);
  }

  String admin(String line) throws IOException {
    return run(directory, line + " --token-file token --admin " + host + ":7441");
  }

  boolean isLeader() throws IOException, InterruptedException {
    String status = fetch("/v1/cluster");
    return Pattern.compile("^\\{[^{\\[]*\"state\": ?\"leader\"").matcher(status).find();
  }

  /** Returns the body of a GET request to the admin port. */
  String fetch(String path) throws IOException, InterruptedException {
    HttpRequest request =
        HttpRequest.newBuilder(URI.create("http://" + host + ":7441" + path))
            .version(HttpClient.Version.HTTP_1_1)
            .header("Authorization", "Bearer " + Files.readString(directory.resolve("token")))
            .build();
    return HttpClient.newHttpClient().send(request, HttpResponse.BodyHandlers.ofString()).body();
  }

  /** Kills the server without a graceful shutdown. */
  public void kill() {
    process.destroyForcibly().onExit().join();
  }

  @Override
  public void close() {
    kill();
  }

  private TestServer awaitReady() {
    Path log = directory.resolve("log");
    until(
        "the server is ready",
        () -> Files.readString(log).contains(" ready ") || !process.isAlive());
    try {
      assertTrue(process.isAlive(), Files.readString(log));
    } catch (IOException e) {
      throw new UncheckedIOException(e);
    }
    return this;
  }

  private static ProcessBuilder program(Path directory, List<String> words) {
    String binary = System.getenv().getOrDefault("TOLLKEEPER", "");
    if (binary.isEmpty()) {
      System.out.println("SKIPPED a test with a server: TOLLKEEPER does not name the binary");
    }
    assumeTrue(!binary.isEmpty());
    var builder = new ProcessBuilder(Stream.concat(Stream.of(binary), words.stream()).toList());
    builder.environment().keySet().removeIf(name -> name.startsWith("TOLLKEEPER_"));
    return builder.directory(directory.toFile()).redirectErrorStream(true);
  }
}
