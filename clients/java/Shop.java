import com.sun.net.httpserver.HttpExchange;
import com.sun.net.httpserver.HttpServer;
import java.io.IOException;
import java.io.OutputStream;
import java.net.InetSocketAddress;
import java.net.URI;
import java.nio.charset.StandardCharsets;
import java.util.Arrays;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Executors;

/** An example application that is rate limited by Tollkeeper. */
public final class Shop {
  private Shop() {}

  /**
   * Serves HTTP requests until the process is terminated.
   *
   * @param arguments the port to listen on, followed by the URL of each Tollkeeper node
   * @throws IOException if the port cannot be bound
   */
  public static void main(String[] arguments) throws IOException {
    List<URI> nodes = Arrays.stream(arguments).skip(1).map(URI::create).toList();
    Tollkeeper tollkeeper = new Tollkeeper(nodes, "shop", true);
    InetSocketAddress address = new InetSocketAddress("127.0.0.1", Integer.parseInt(arguments[0]));
    HttpServer server = HttpServer.create(address, 0);
    server.createContext("/", exchange -> serve(tollkeeper, exchange));
    server.setExecutor(Executors.newVirtualThreadPerTaskExecutor());
    server.start();
    System.out.println("listening " + server.getAddress().getPort());
  }

  private static void serve(Tollkeeper tollkeeper, HttpExchange exchange) throws IOException {
    Map<String, String> attributes = new HashMap<>();
    attributes.put("ip", exchange.getRemoteAddress().getAddress().getHostAddress());
    String customer = exchange.getRequestHeaders().getFirst("X-Customer");
    if (customer != null) {
      attributes.put("customer", customer);
    }
    String path = exchange.getRequestURI().getRawPath();
    try (exchange;
        Tollkeeper.Answer answer =
            tollkeeper.check(exchange.getRequestMethod(), path, attributes)) {
      answer.headers().forEach(exchange.getResponseHeaders()::set);
      if (!answer.allowed()) {
        send(exchange, answer.status(), answer.body());
        return;
      }
      // Application logic goes here. This example reads the upload and rejects every login.
      exchange.getRequestBody().transferTo(OutputStream.nullOutputStream());
      int status = path.equals("/login") ? 401 : 200;
      answer.report(status);
      send(exchange, status, "ok");
    }
  }

  private static void send(HttpExchange exchange, int status, String text) throws IOException {
    byte[] body = text.getBytes(StandardCharsets.UTF_8);
    boolean empty = body.length == 0 || exchange.getRequestMethod().equals("HEAD");
    exchange.sendResponseHeaders(status, empty ? -1 : body.length);
    if (!empty) {
      exchange.getResponseBody().write(body);
    }
  }
}
