package tollkeeper.gateway;

import static java.nio.charset.StandardCharsets.ISO_8859_1;

import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import tollkeeper.TestServer;

/** An upstream server that runs a script for each request, selected by the header X-Id. */
final class TestUpstream implements AutoCloseable {
  private static final Pattern ID = Pattern.compile("(?i)x-id: (\\S+)");

  /** The server's side of one attempt. The connection is closed afterwards. */
  interface Script {
    void run(Peer peer, int attempt) throws Exception;
  }

  /** One end of a connection. */
  record Peer(Socket socket) implements AutoCloseable {
    Peer {
      try {
        socket.setSoTimeout((int) TestServer.PATIENCE.toMillis());
      } catch (IOException e) {
        throw new IllegalStateException(e);
      }
    }

    void write(String text) throws IOException {
      socket.getOutputStream().write(text.getBytes(ISO_8859_1));
    }

    /** Writes a whole response. Each of the headers ends with a line break. */
    void respond(int status, String headers, String body) throws IOException {
      write(head(status, headers + "Content-Length: " + body.length() + "\r\n") + body);
    }

    /** Reads until the text has arrived, or the connection has ended. */
    String readUntil(String end) throws IOException {
      StringBuilder text = new StringBuilder();
      int next;
      while (text.indexOf(end) < 0 && (next = socket.getInputStream().read()) >= 0) {
        text.append((char) next);
      }
      return text.toString();
    }

    String readAll() throws IOException {
      return new String(socket.getInputStream().readAllBytes(), ISO_8859_1);
    }

    @Override
    public void close() throws IOException {
      socket.close();
    }
  }

  private final ServerSocket listener = new ServerSocket(0, 50, InetAddress.getLoopbackAddress());
  private final ExecutorService threads = Executors.newCachedThreadPool();
  private final Map<String, Script> scripts = new ConcurrentHashMap<>();
  private final Map<String, AtomicInteger> attempts = new ConcurrentHashMap<>();

  TestUpstream() throws IOException {
    threads.submit(this::accept);
  }

  static String head(int status, String headers) {
    return "HTTP/1.1 " + status + " Status\r\nConnection: close\r\n" + headers + "\r\n";
  }

  String uri() {
    return "http://127.0.0.1:" + listener.getLocalPort();
  }

  void on(String id, Script script) {
    attempts.put(id, new AtomicInteger());
    scripts.put(id, script);
  }

  int attempts(String id) {
    return attempts.get(id).get();
  }

  private Void accept() throws IOException {
    while (true) {
      Peer peer = new Peer(listener.accept());
      threads.submit(() -> serve(peer));
    }
  }

  private Void serve(Peer peer) throws Exception {
    try (peer) {
      Matcher id = ID.matcher(peer.readUntil("\r\n\r\n"));
      if (id.find()) {
        scripts.get(id.group(1)).run(peer, attempts.get(id.group(1)).incrementAndGet());
      }
    }
    return null;
  }

  @Override
  public void close() throws IOException {
    listener.close();
    threads.shutdownNow();
  }
}
