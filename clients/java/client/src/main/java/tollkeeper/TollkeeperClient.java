package tollkeeper;

import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Executor;
import java.util.concurrent.ForkJoinPool;
import java.util.function.Supplier;
import javax.net.ssl.SSLContext;

/**
 * A thread-safe client for a Tollkeeper server or cluster. Create one client, share it, and close
 * it before the application exits.
 *
 * <pre>{@code
 * TollkeeperClient client = TollkeeperClient.builder().api("shop").build();
 * Request request = Request.builder().route("GET", "/search").attribute("user", "ada").build();
 * try (Decision decision = client.check(request)) {
 *   if (decision.allowed()) {
 *     search();
 *   }
 * }
 * }</pre>
 *
 * <p>Each call retries on other nodes until the timeout, with an idempotency key. A call that fails
 * throws {@link TollkeeperException}, or completes its future with that exception. Cancelling a
 * future does not undo a charge, but releases the call's permit or cancels its reservation.
 */
public final class TollkeeperClient implements AutoCloseable {
  /**
   * The system property with the address of a test server. Clients that are built while the
   * property is set use that server, instead of their configured servers and credentials.
   */
  public static final String TEST_SERVER_PROPERTY = "tollkeeper.test-server";

  final Cluster cluster;
  final Settings settings;

  private final Map<String, Api> apis;
  private final Api api;
  private final boolean ownsConnections;

  private TollkeeperClient(Settings settings, String api) {
    this(new Cluster(settings), settings, new ConcurrentHashMap<>(), api, true);
  }

  private TollkeeperClient(
      Cluster cluster,
      Settings settings,
      Map<String, Api> apis,
      String name,
      boolean ownsConnections) {
    this.cluster = cluster;
    this.settings = settings;
    this.apis = apis;
    this.ownsConnections = ownsConnections;
    api = name == null ? null : apis.computeIfAbsent(name, _ -> new Api(cluster, name));
    if (api != null && api.handle() == null && !settings.isOff()) {
      api.refresh();
    }
  }

  /** Returns a builder with the default settings. */
  public static Builder builder() {
    return new Builder();
  }

  /**
   * Returns a client for another API or {@code API/CLASS}, which shares this client's settings and
   * connections. Closing the returned client has no effect.
   */
  public TollkeeperClient forApi(String name) {
    return new TollkeeperClient(cluster, settings, apis, Api.requireValidName(name), false);
  }

  /**
   * Decides a request, and charges its costs if the request is allowed.
   *
   * <p>With {@link Request#canWait}, this method also waits while a concurrency limit with a delay
   * has no free permit. That wait does not count against the timeout, and never fails open: if no
   * decision arrives, or the thread is interrupted, the result is a denial.
   */
  public Decision check(Request request) {
    if (!request.canWait()) {
      return cluster.await(startCheck(request, null), Decision::close);
    }
    PermitWait wait = new PermitWait(cluster);
    return wait.await(startCheck(request, wait), Decision::close, denial -> denial);
  }

  /** Does the same as {@link #check}, without blocking. Cancel the future to stop waiting. */
  public CompletableFuture<Decision> checkAsync(Request request) {
    if (!request.canWait()) {
      return cluster.publish(startCheck(request, null), Decision::close);
    }
    PermitWait wait = new PermitWait(cluster);
    return wait.publish(startCheck(request, wait), Decision::close);
  }

  /** Returns the decision that a check would get, without charging. */
  public Decision peek(Request request) {
    return cluster.await(startPeek(request));
  }

  /** Does the same as {@link #peek}, without blocking. */
  public CompletableFuture<Decision> peekAsync(Request request) {
    return cluster.publish(startPeek(request));
  }

  /** Decides a request whose costs are estimates. Finish with {@link Reservation#settle}. */
  public Decision reserve(Request request, ReserveOptions options) {
    return cluster.await(api().reserve(request, Objects.requireNonNull(options)), Decision::close);
  }

  /** Does the same as {@link #reserve}, without blocking. */
  public CompletableFuture<Decision> reserveAsync(Request request, ReserveOptions options) {
    return cluster.publish(
        api().reserve(request, Objects.requireNonNull(options)), Decision::close);
  }

  /**
   * Charges the limits that count a request after its response, given the checked request and the
   * response's HTTP status. Returns the number of counters that were charged.
   */
  public int report(Request request, int status) {
    return cluster.await(startReport(request, status));
  }

  /** Does the same as {@link #report}, without blocking. */
  public CompletableFuture<Integer> reportAsync(Request request, int status) {
    return cluster.publish(startReport(request, status));
  }

  /**
   * Charges or refunds units at most once, and returns the number of matching counters. The
   * request's costs are ignored. After a failure of the kind {@code UNAVAILABLE} the outcome is
   * unknown, so retry only with the same {@link Adjustment.Builder#requestId}.
   */
  public int adjust(Request request, Adjustment adjustment) {
    return cluster.await(api().adjust(values(request), Objects.requireNonNull(adjustment)));
  }

  /** Does the same as {@link #adjust}, without blocking. */
  public CompletableFuture<Integer> adjustAsync(Request request, Adjustment adjustment) {
    return cluster.publish(api().adjust(values(request), Objects.requireNonNull(adjustment)));
  }

  /**
   * Clears the request's counters, and returns their number. The limit is {@code NAME} or {@code
   * NAME.WINDOW}, or null for all applicable limits. Requires the {@code adjust} permission.
   */
  public int reset(Request request, String limit) {
    return cluster.await(api().reset(values(request), limit));
  }

  /** Does the same as {@link #reset}, without blocking. */
  public CompletableFuture<Integer> resetAsync(Request request, String limit) {
    return cluster.publish(api().reset(values(request), limit));
  }

  /** Returns a caller's limits on all routes, as a JSON object that is safe to show the caller. */
  public String usage(Request request) {
    return cluster.await(api().usage(values(request)));
  }

  /** Does the same as {@link #usage}, without blocking. */
  public CompletableFuture<String> usageAsync(Request request) {
    return cluster.publish(api().usage(values(request)));
  }

  /**
   * Takes units from the bucket that has this key, if they fit. Requires the {@code inline}
   * permission and a quorum. Keys are shared by all clients, so give yours a prefix.
   */
  public Decision checkInline(Bucket bucket, String key, long cost) {
    return cluster.await(startInline(bucket, key, cost));
  }

  /** Does the same as {@link #checkInline}, without blocking. */
  public CompletableFuture<Decision> checkInlineAsync(Bucket bucket, String key, long cost) {
    return cluster.publish(startInline(bucket, key, cost));
  }

  /**
   * Returns whether to allow a request whose call has failed, and logs the failure with a rate
   * limit. The result is true only if Tollkeeper is unavailable and the policy fails open. While
   * the policy is unknown, and without an API, {@link Builder#whenUnavailable} applies instead.
   */
  public boolean allowsAfter(TollkeeperException failure) {
    Handle handle = api == null ? null : api.handle();
    boolean failsOpen =
        handle == null ? settings.whenUnavailable() == WhenUnavailable.ALLOW : handle.failsOpen();
    Warnings.Topic topic =
        switch (failure.kind()) {
          case UNAVAILABLE -> failsOpen ? Warnings.Topic.ALLOWED : Warnings.Topic.DENIED;
          case INVALID_REQUEST -> Warnings.Topic.INVALID_REQUEST;
          case CONFIGURATION -> Warnings.Topic.MISCONFIGURED;
        };
    String name = Api.nameOf(api);
    cluster.warnings.warn(topic, name, name + ": " + failure.getMessage());
    return topic == Warnings.Topic.ALLOWED;
  }

  /** Returns a client that shares this client's connections, but has no API. */
  public TollkeeperClient withoutApi() {
    return new TollkeeperClient(cluster, settings, apis, null, false);
  }

  /** Tests whether a server responds and knows the API. Blocks for at most the timeout. */
  public Availability probe() {
    CompletableFuture<?> call =
        api != null
            ? api.prepare()
            : IdempotentCall.submit(
                cluster, Call.Mode.LOCAL_FALLBACK, Requests.ping(), response -> response);
    try {
      cluster.await(call);
      return cluster.outages.fallback() == null
          ? Availability.AVAILABLE
          : Availability.LOCAL_FALLBACK;
    } catch (TollkeeperException e) {
      return e.kind() == TollkeeperException.Kind.UNAVAILABLE
          ? Availability.UNAVAILABLE
          : Availability.MISCONFIGURED;
    }
  }

  /** Returns whether the environment variable {@code TOLLKEEPER_OFF} disables the filters. */
  public boolean isOff() {
    return settings.isOff();
  }

  /**
   * Closes the connections. This method first waits up to the timeout for pending settlements,
   * reports and releases, and logs each settlement that is still pending.
   */
  @Override
  public void close() {
    if (ownsConnections) {
      cluster.close();
    }
  }

  Api api() {
    if (api == null) {
      throw new IllegalStateException("the client has no API; set one with api() or forApi()");
    }
    return api;
  }

  private static Values values(Request request) {
    return new Values(request.attributes());
  }

  private CompletableFuture<Decision> startCheck(Request request, PermitWait wait) {
    return api().check(values(request), request.costs(), wait);
  }

  private CompletableFuture<Decision> startPeek(Request request) {
    return api().peek(values(request), request.costs(), request.canWait());
  }

  private CompletableFuture<Integer> startReport(Request request, int status) {
    return api().report(values(request).withStatus(status), request.costs());
  }

  private CompletableFuture<Decision> startInline(Bucket bucket, String key, long cost) {
    Requests.Encoder encoder =
        Requests.checkInline(
            Protocol.NUMBERS, Objects.requireNonNull(bucket), Objects.requireNonNull(key), cost);
    return DecisionCall.submit(cluster, null, Protocol.CHECK_INLINE, encoder);
  }

  /** A builder for {@link TollkeeperClient}. An invalid setting is an IllegalArgumentException. */
  public static final class Builder {
    private static final Duration TIMEOUT_MAX = Duration.ofDays(1);

    private String api;
    private List<Address> servers = List.of(Address.parse("127.0.0.1:7440"));
    private Duration timeout = Duration.ofSeconds(2);
    private String token = "";
    private Path tokenFile;
    private Path certificates;
    private Supplier<SSLContext> sslContext;
    private WhenUnavailable whenUnavailable = WhenUnavailable.ALLOW;
    private boolean preferLeader = true;
    private Executor executor = ForkJoinPool.commonPool();
    private DecisionListener listener;

    private Builder() {}

    /** Sets the API of the policy, as {@code API} or {@code API/CLASS}. */
    public Builder api(String name) {
      api = Api.requireValidName(name);
      return this;
    }

    /** Does the same as {@link #servers(List)}. */
    public Builder servers(String... addresses) {
      return servers(List.of(addresses));
    }

    /**
     * Sets the address of a server, or of every node in a cluster. Each is {@code HOST:PORT} or
     * {@code unix:/PATH}. The default is {@code 127.0.0.1:7440}.
     */
    public Builder servers(List<String> addresses) {
      if (addresses.isEmpty()) {
        throw new IllegalArgumentException("the list of servers is empty");
      }
      servers = addresses.stream().map(Address::parse).toList();
      return this;
    }

    /** Sets the maximum duration of a call, including retries. The default is 2 seconds. */
    public Builder timeout(Duration timeout) {
      if (timeout.compareTo(Protocol.DURATION_MIN) < 0 || timeout.compareTo(TIMEOUT_MAX) > 0) {
        throw new IllegalArgumentException(
            "the timeout must be between 1 ms and 1 day, but is " + timeout);
      }
      this.timeout = timeout;
      return this;
    }

    /** Sets the token of a principal. */
    public Builder token(String token) {
      if (!Credentials.isValidToken(token)) {
        throw new IllegalArgumentException(
            "a token must have 1 to " + Protocol.TOKEN_BYTES_MAX + " bytes");
      }
      this.token = token;
      return this;
    }

    /** Sets a file that contains the token. The file is read again for each new connection. */
    public Builder tokenFile(Path file) {
      tokenFile = file.toAbsolutePath();
      return this;
    }

    /**
     * Enables TLS with a directory that {@code tollkeeper cert client} created. The files are read
     * again for each new connection.
     */
    public Builder certs(Path directory) {
      certificates = directory.toAbsolutePath();
      return this;
    }

    /** Enables TLS with your own context. The client always verifies the server's host name. */
    public Builder sslContext(SSLContext context) {
      Objects.requireNonNull(context, "context");
      return sslContextSupplier(() -> context);
    }

    /**
     * Enables TLS with a context that may be replaced. The supplier is called for each new
     * connection, and should return the same instance until the certificates change.
     */
    public Builder sslContextSupplier(Supplier<SSLContext> supplier) {
      sslContext = Objects.requireNonNull(supplier, "supplier");
      return this;
    }

    /** Sets whether to fail open, as by default, or closed while the policy is unknown. */
    public Builder whenUnavailable(WhenUnavailable choice) {
      whenUnavailable = Objects.requireNonNull(choice, "choice");
      return this;
    }

    /** Sets whether the client switches to the Raft leader, as it does by default. */
    public Builder preferLeader(boolean preferLeader) {
      this.preferLeader = preferLeader;
      return this;
    }

    /** Sets the executor that completes futures. The default is the common ForkJoinPool. */
    public Builder executor(Executor executor) {
      this.executor = Objects.requireNonNull(executor, "executor");
      return this;
    }

    /** Sets an observer of checks and reservations. */
    public Builder listener(DecisionListener listener) {
      this.listener = Objects.requireNonNull(listener, "listener");
      return this;
    }

    /** Creates the client, which connects in the background. An unreachable server is no error. */
    public TollkeeperClient build() {
      return build(System.getenv());
    }

    TollkeeperClient build(Map<String, String> environment) {
      if (!token.isEmpty() && tokenFile != null) {
        throw new IllegalArgumentException("set a token or a token file, but not both");
      }
      if (certificates != null && sslContext != null) {
        throw new IllegalArgumentException("set certs or an SSL context, but not both");
      }
      boolean isOff = parseOff(environment.getOrDefault("TOLLKEEPER_OFF", ""));
      // A test server replaces the configured servers, and needs no credentials.
      String testServer =
          System.getProperty(
              TEST_SERVER_PROPERTY, environment.getOrDefault("TOLLKEEPER_TEST_SERVER", ""));
      boolean isTest = !testServer.isEmpty();
      Settings settings =
          new Settings(
              isTest ? List.of(Address.parse(testServer)) : servers,
              timeout,
              isTest
                  ? new Credentials("", null, null, null)
                  : new Credentials(token, tokenFile, sslContext, certificates),
              !token.isEmpty() || tokenFile != null,
              preferLeader,
              whenUnavailable,
              executor,
              listener,
              isOff);
      if (isOff) {
        Warnings.log("TOLLKEEPER_OFF is set, so the filters allow every request without a check");
      }
      return new TollkeeperClient(settings, api);
    }

    private static boolean parseOff(String value) {
      return switch (value) {
        case "1", "true" -> true;
        case "", "0", "false" -> false;
        default ->
            throw new IllegalArgumentException(
                "TOLLKEEPER_OFF must be 1, true, 0 or false, but is \"" + value + "\"");
      };
    }
  }
}
