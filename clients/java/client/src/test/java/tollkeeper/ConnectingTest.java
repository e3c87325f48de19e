package tollkeeper;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNotNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static tollkeeper.CallsTest.POLICY;
import static tollkeeper.CallsTest.remaining;
import static tollkeeper.CallsTest.request;

import java.io.IOException;
import java.lang.reflect.InvocationHandler;
import java.lang.reflect.Proxy;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.StandardCopyOption;
import java.security.cert.CertificateException;
import java.time.Duration;
import java.util.Arrays;
import java.util.Base64;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;
import java.util.stream.Stream;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManager;
import javax.net.ssl.X509TrustManager;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import tollkeeper.TollkeeperException.Kind;

/** Tests settings, TLS, tokens and Unix sockets. */
class ConnectingTest {
  @TempDir Path directory;

  private static void assertRejected(TollkeeperClient.Builder builder) {
    try (TollkeeperClient client = builder.api("shop").build()) {
      Request request = request("/three").build();
      var failure = assertThrows(TollkeeperException.class, () -> client.check(request));
      assertEquals(Kind.CONFIGURATION, failure.kind(), failure.getMessage());
      assertFalse(client.allowsAfter(failure));
    }
  }

  private static void assertAccepted(TollkeeperClient.Builder builder) {
    try (TollkeeperClient client = builder.api("shop").build()) {
      // These requests and responses span many TLS records.
      Request request =
          request("/many").attribute("user", (System.nanoTime() + "-").repeat(40)).build();
      var calls = Stream.generate(() -> client.checkAsync(request)).limit(999).toList();
      calls.forEach(CompletableFuture::join);
      assertEquals(4000, remaining(client.check(request)));
    }
  }

  @Test
  void invalidSettingsAreRejected() {
    for (Consumer<TollkeeperClient.Builder> mistake :
        List.<Consumer<TollkeeperClient.Builder>>of(
            builder -> builder.api(""),
            builder -> builder.api("shop/"),
            builder -> builder.servers(),
            builder -> builder.servers("host"),
            builder -> builder.servers("host:65536"),
            builder -> builder.servers("a:1,b:2"),
            builder -> builder.servers("unix:/" + "x".repeat(107)),
            builder -> builder.timeout(Duration.ZERO),
            builder -> builder.token(""),
            builder -> builder.token("a").tokenFile(directory).build(),
            builder -> builder.tokenFile(directory.resolve("none")).build(),
            builder -> builder.certs(directory).build(),
            builder -> builder.build(Map.of("TOLLKEEPER_OFF", "maybe")))) {
      assertThrows(
          IllegalArgumentException.class, () -> mistake.accept(TollkeeperClient.builder()));
    }
    assertEquals(new Address("[::1]:7", "::1", 7), Address.parse("[::1]:7"));
    assertEquals(new Address("unix:7440", "unix", 7440), Address.parse("unix:7440"));
    assertEquals(new Address("unix:///a", "/a", 0), Address.parse("unix:///a"));
  }

  @Test
  void certificatesAreVerifiedInBothDirections() throws IOException {
    String host = TestServer.newHost();
    for (String line :
        List.of(
            "ca", "node " + host, "client shop", "ca --ca other", "client stranger --ca other")) {
      TestServer.run(directory, "cert " + line);
    }
    String[] tls = {"--tls", directory.resolve("node").toString()};
    Path own = directory.resolve("shop");
    Path stranger = directory.resolve("stranger");
    try (TestServer server = TestServer.start(directory, host, POLICY, tls);
        TestServer otherHost = TestServer.start(directory, TestServer.newHost(), POLICY, tls)) {
      assertAccepted(server.client().certs(own));
      assertRejected(otherHost.client().certs(own));
      assertAccepted(server.client().certs(own).servers(otherHost.address(), server.address()));
      assertRejected(server.client().certs(stranger));
    }
    Files.copy(
        own.resolve("tls.key"), stranger.resolve("tls.key"), StandardCopyOption.REPLACE_EXISTING);
    assertThrows(IllegalArgumentException.class, TollkeeperClient.builder().certs(stranger)::build);
  }

  /** The JDK rejects these names, so the client verifies them itself. */
  @Test
  void hostNameMayHaveAnUnderscore() throws IOException {
    String host = TestServer.newHost();
    Files.writeString(
        Path.of(System.getProperty("jdk.net.hosts.file")), host + " limits_1 limits_2\n");
    for (String line :
        List.of("ca", "node limits_1", "client shop", "ca --ca other", "client alien --ca other")) {
      TestServer.run(directory, "cert " + line);
    }
    Path own = directory.resolve("shop");
    String[] tls = {"--tls", directory.resolve("node").toString()};
    try (TestServer server = TestServer.start(directory, host, POLICY, tls)) {
      assertAccepted(server.client().servers("limits_1:7440").certs(own));
      assertRejected(server.client().servers("limits_2:7440").certs(own));
      Files.copy(
          directory.resolve("alien/ca.crt"),
          own.resolve("ca.crt"),
          StandardCopyOption.REPLACE_EXISTING);
      assertRejected(server.client().servers("limits_1:7440").certs(own));
    }
    assertTrue(HostNames.matches("A_b.example.", "*.Example"));
    assertFalse(HostNames.matches("a_b.c.example", "*.example"));
    assertFalse(HostNames.matches("a_b", "*"));
  }

  @Test
  void serverWithoutTlsIsRejected() throws Exception {
    try (TestServer server = TestServer.start(directory, POLICY)) {
      assertRejected(server.client().sslContext(SSLContext.getDefault()));
    }
  }

  @Test
  void certificateIsNotVerifiedOnTheIoThread() throws Exception {
    CompletableFuture<String> thread = new CompletableFuture<>();
    InvocationHandler distrust =
        (proxy, method, arguments) -> {
          thread.complete(Thread.currentThread().getName());
          throw new CertificateException("not trusted");
        };
    Class<?>[] types = {X509TrustManager.class};
    var manager = (TrustManager) Proxy.newProxyInstance(null, types, distrust);
    SSLContext context = SSLContext.getInstance("TLS");
    context.init(null, new TrustManager[] {manager}, null);
    try (TestServer server = startWithTls(TestServer.newHost())) {
      assertRejected(server.client().sslContext(context));
      assertEquals("tollkeeper-connector", thread.getNow(null));
    }
  }

  private TestServer startWithTls(String host) throws IOException {
    for (String line : List.of("ca", "node " + host)) {
      TestServer.run(directory, "cert " + line);
    }
    return TestServer.start(directory, host, POLICY, "--tls", directory.resolve("node").toString());
  }

  @Test
  void keyInTheFormatOfSec1IsRead() throws Exception {
    TestServer.run(directory, "cert ca");
    TestServer.run(directory, "cert client shop");
    PemFiles files = PemFiles.read(directory.resolve("shop"));
    byte[] pkcs8 = Base64.getMimeDecoder().decode(files.key().replaceAll("-----.*-----", ""));
    // The SEC 1 structure follows the headers, the version and the algorithm identifier.
    String sec1 = Base64.getEncoder().encodeToString(Arrays.copyOfRange(pkcs8, 29, pkcs8.length));
    String pem = "-----BEGIN %s-----\n%s\n-----END %1$s-----\n".formatted("EC PRIVATE KEY", sec1);
    assertNotNull(new PemFiles(files.authorities(), files.certificate(), pem).toContext());
  }

  @Test
  void tokenGrantsItsPermissions() throws IOException {
    try (TestServer server = TestServer.start(directory, POLICY)) {
      server.admin("principal add operator --rights all");
      String token = server.admin("principal add shop");
      assertAccepted(server.client().token(token));
      assertAccepted(
          server.client().tokenFile(Files.writeString(directory.resolve("t"), token + "\n")));
      assertRejected(server.client());
      assertRejected(server.client().token(server.admin("principal add weak --rights peek")));
      assertRejected(server.client().token("a-wrong-token-of-some-length"));
    }
  }

  @Test
  void hangingFileOccupiesOneThread() throws Exception {
    Path file = Files.writeString(directory.resolve("token"), "a-token");
    var builder = TollkeeperClient.builder().servers("unix:" + directory.resolve("none"));
    try (TollkeeperClient client = builder.tokenFile(file).build()) {
      Cluster cluster = client.cluster;
      long before = connectorThreads();
      // A thread that reads the file holds this lock.
      synchronized (cluster.credentials) {
        for (int i = 0; i < 50; i++) {
          CompletableFuture.runAsync(
                  () -> new Connection(cluster, cluster.current), cluster.loop::execute)
              .get();
        }
        assertTrue(connectorThreads() <= before + 1);
      }
    }
  }

  private static long connectorThreads() {
    return Thread.getAllStackTraces().keySet().stream()
        .filter(thread -> thread.getName().equals("tollkeeper-connector"))
        .count();
  }

  @Test
  void unixSocketAndTestServerAreUsed() throws IOException {
    String socket = "unix:" + directory.resolve("socket");
    String host = TestServer.newHost();
    try (TestServer server =
        TestServer.start(directory, host, POLICY, "--listen", host + ":7440," + socket)) {
      assertAccepted(server.client().servers(socket + "-missing", socket));
      var builder = server.client().api("shop").servers(TestServer.deadAddress()).token("unused");
      try (var client = builder.build(Map.of("TOLLKEEPER_TEST_SERVER", server.address()))) {
        assertEquals(2, remaining(client.check(request("/three").build())));
      }
    }
  }
}
