import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.IOException;
import java.lang.System.Logger.Level;
import java.net.ConnectException;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpConnectTimeoutException;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.TimeUnit;

/** An HTTP client for Tollkeeper. This class is thread-safe; share one instance between threads. */
public final class Tollkeeper {
  private static final Duration TIMEOUT = Duration.ofMillis(Long.getLong("tollkeeper.ms", 2000));
  private static final ObjectMapper JSON = new ObjectMapper();
  private static final System.Logger LOG = System.getLogger("tollkeeper");

  private final HttpClient http =
      HttpClient.newBuilder()
          .version(HttpClient.Version.HTTP_1_1)
          .connectTimeout(TIMEOUT.dividedBy(4))
          .build();
  private final ScheduledThreadPoolExecutor renewals =
      new ScheduledThreadPoolExecutor(4, Thread.ofPlatform().name("tollkeeper").daemon().factory());
  private final List<URI> nodes;
  private final String api;
  private final boolean allowWhenUnavailable;
  private volatile int current;

  /**
   * Creates a client for one API.
   *
   * @param nodes the base URL of each Tollkeeper node
   * @param api the name of an API in the policy
   * @param allowWhenUnavailable true to fail open when no node responds, false to fail closed
   */
  public Tollkeeper(List<URI> nodes, String api, boolean allowWhenUnavailable) {
    this.nodes = List.copyOf(nodes);
    this.api = api;
    this.allowWhenUnavailable = allowWhenUnavailable;
    renewals.setRemoveOnCancelPolicy(true);
  }

  /**
   * Checks a request against the rate limits and charges it.
   *
   * @param method the request's HTTP method
   * @param path the request's path
   * @param attributes other attributes that the policy uses, such as {@code ip}
   * @return the decision, which the caller must close when the response is complete
   */
  public Answer check(String method, String path, Map<String, String> attributes) {
    Map<String, Object> request =
        Map.of("api", api, "method", method, "path", path, "attributes", attributes);
    try {
      HttpResponse<byte[]> response = post("/v1/check", request);
      JsonNode body = JSON.readTree(response.body());
      if (body.hasNonNull("error")) {
        LOG.log(Level.WARNING, "tollkeeper made no exact decision: {0}", body.get("error"));
      }
      if (response.statusCode() != 200) {
        return ownAnswer(false, 500);
      }
      boolean reports = response.headers().firstValue("X-Toll-Report").isPresent();
      return new Answer(body, reports ? request : null, attributes);
    } catch (IOException error) {
      String outcome = allowWhenUnavailable ? "passes" : "is denied";
      LOG.log(Level.WARNING, "tollkeeper is unavailable, so a request {0}: {1}", outcome, error);
      return ownAnswer(allowWhenUnavailable, 503);
    }
  }

  private Answer ownAnswer(boolean allowed, int status) {
    String decision = allowed ? "allow" : "deny";
    return new Answer(
        JSON.valueToTree(Map.of("decision", decision, "status", status)), null, Map.of());
  }

  /**
   * Posts to the first node that is ready, or to any node if none is ready. Fails over only if the
   * previous node did not accept the request, so a retry never charges twice.
   */
  private HttpResponse<byte[]> post(String route, Map<String, Object> body) throws IOException {
    int first = current;
    for (int tried = 1; ; tried++) {
      boolean ifReady = tried <= nodes.size();
      URI node = nodes.get((first + tried - 1) % nodes.size());
      HttpRequest request =
          HttpRequest.newBuilder(node.resolve(ifReady ? route + "?if_ready" : route))
              .timeout(TIMEOUT)
              .header("Content-Type", "application/json")
              .POST(HttpRequest.BodyPublishers.ofByteArray(JSON.writeValueAsBytes(body)))
              .build();
      try {
        HttpResponse<byte[]> response = http.send(request, HttpResponse.BodyHandlers.ofByteArray());
        if (!ifReady || !isNotReady(response)) {
          return response;
        }
        current = (first + tried) % nodes.size();
      } catch (IOException error) {
        current = (first + tried) % nodes.size();
        boolean unsent =
            error instanceof ConnectException || error instanceof HttpConnectTimeoutException;
        if (!unsent || tried == 2 * nodes.size()) {
          throw error;
        }
      } catch (InterruptedException error) {
        Thread.currentThread().interrupt();
        throw new IOException(error);
      }
    }
  }

  private static boolean isNotReady(HttpResponse<byte[]> response) throws IOException {
    return response.statusCode() == 503
        && JSON.readTree(response.body()).at("/error/code").asText().equals("NOT_READY");
  }

  private void tell(String route, Map<String, Object> body) {
    try {
      JsonNode answer = JSON.readTree(post(route, body).body());
      if (answer.has("error")) {
        throw new IOException(answer.get("error").toString());
      }
    } catch (IOException error) {
      LOG.log(Level.WARNING, "tollkeeper did not take {0}: {1}", route, error);
    }
  }

  /** The decision for one request. Renews the request's permit, if any, until closed. */
  public final class Answer implements AutoCloseable {
    private final JsonNode answer;
    private final Map<String, Object> toReport;
    private final Map<String, String> attributes;
    private Future<?> renewal;

    private Answer(JsonNode answer, Map<String, Object> toReport, Map<String, String> attributes) {
      this.answer = answer;
      this.toReport = toReport;
      this.attributes = attributes;
      if (answer.hasNonNull("permit")) {
        long every = Math.max(1, answer.path("permit_expires_after_ms").asLong() / 3);
        renewal =
            renewals.scheduleWithFixedDelay(
                () -> tell("/v1/renew", permit()), every, every, TimeUnit.MILLISECONDS);
      }
    }

    /**
     * Returns whether the request may proceed. Do not infer this from {@link #status()}, because a
     * denial can have status 200.
     */
    public boolean allowed() {
      return answer.path("decision").asText().equals("allow");
    }

    /** Returns the HTTP status to send if the request is denied. */
    public int status() {
      return answer.path("status").asInt();
    }

    /** Returns the headers to add to the response, whether the request is allowed or denied. */
    public Map<String, String> headers() {
      Map<String, String> headers = new HashMap<>();
      JsonNode found = answer.path("headers");
      found.fieldNames().forEachRemaining(name -> headers.put(name, found.get(name).asText()));
      if (answer.hasNonNull("content_type")) {
        headers.put("Content-Type", answer.get("content_type").asText());
      }
      return headers;
    }

    /** Returns the response body to send if the request is denied. The body may be empty. */
    public String body() {
      return answer.hasNonNull("body") ? answer.get("body").asText() : "";
    }

    /**
     * Reports the response status if a limit depends on it. Call this method before sending the
     * response.
     *
     * @param status the HTTP status of the application's response
     */
    public void report(int status) {
      if (toReport != null && allowed()) {
        Map<String, String> withStatus = new HashMap<>(attributes);
        withStatus.put("status", String.valueOf(status));
        Map<String, Object> report = new HashMap<>(toReport);
        report.put("attributes", withStatus);
        tell("/v1/report", report);
      }
    }

    /** Stops renewing and releases the request's permit, if any. */
    @Override
    public void close() {
      if (renewal != null && renewal.cancel(false)) {
        tell("/v1/release", permit());
      }
    }

    private Map<String, Object> permit() {
      return Map.of("permit", answer.get("permit").asText());
    }
  }
}
