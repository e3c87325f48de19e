package tollkeeper;

import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.IntConsumer;
import java.util.regex.Pattern;

/**
 * The part of a rate-limiting filter that does not depend on a web framework. Applications use one
 * of the filters instead. This class is thread-safe, and is public so that you can write a filter
 * for another framework.
 */
public final class HttpLimiter {
  private static final String CHECKS_ATTRIBUTE = "tollkeeper.checks";
  private static final int UNUSED_NAMES_MAX = 64;
  private static final Set<String> ROUTE_ATTRIBUTES = Set.of("method", "path");
  private static final Pattern ADDRESS_SEPARATORS = Pattern.compile("[ \\t,;=\"\\[\\]]+");
  private static final List<String> PROXY_HEADERS =
      List.of("X-Forwarded-For", "Forwarded", "X-Real-IP");
  private static final Pattern PRIVATE_ADDRESS =
      Pattern.compile(
          "(10|127|169\\.254|192\\.168|172\\.(1[6-9]|2\\d|3[01]))\\..*"
              + "|f[cde]\\p{XDigit}{2}:.*|[0:]+1");

  /** A check of the current request. The earlier check may be null. */
  private record Check(
      List<Address> servers,
      String api,
      Map<String, String> attributes,
      Map<String, Long> costs,
      CompletableFuture<Admission> admission,
      Check earlier) {}

  /** The inputs of a check besides its values and costs. The wait may be null. */
  private record Options(PermitWait permitWait, boolean isBehindProxy, Login login) {}

  private final TollkeeperClient client;
  private final Cluster cluster;
  private final Api api;
  private final int delayedMax;

  /** The requests that are delayed, or whose check offers to wait. */
  private final AtomicInteger delayed = new AtomicInteger();

  /** The attributes and meters that have been logged as unused. */
  private final Set<String> unusedNames = ConcurrentHashMap.newKeySet();

  /**
   * Creates a limiter for a client that has an API. While {@code delayedMax} requests are being
   * checked, delayed or queued for a permit, further requests are denied instead of waiting.
   */
  public HttpLimiter(TollkeeperClient client, int delayedMax) {
    if (delayedMax < 0) {
      throw new IllegalArgumentException("delayedMax must not be negative, but is " + delayedMax);
    }
    this.client = client;
    this.delayedMax = delayedMax;
    cluster = client.cluster;
    api = client.api();
  }

  /**
   * Checks a request. The attributes override {@code method}, {@code path} and {@code ip}. If no
   * decision arrives, the admission fails open or closed, and the failure is logged. A check that
   * has begun to wait for a permit is denied instead.
   */
  public Admission admit(
      IncomingRequest request, Map<String, String> attributes, Map<String, Long> costs) {
    PermitWait wait = new PermitWait(cluster);
    return await(start(request, attributes, costs, wait), wait);
  }

  /**
   * Checks an operation that is not an HTTP request, such as a method call. An attribute or a meter
   * that the API does not use is logged once, because the name may be misspelled.
   */
  public Admission admit(Request request) {
    PermitWait wait = new PermitWait(cluster);
    return await(start(request, wait), wait);
  }

  /** Does the same as {@link #admit(Request)}, without blocking. */
  public CompletableFuture<Admission> admitAsync(Request request) {
    PermitWait wait = new PermitWait(cluster);
    return wait.publish(start(request, wait), Admission::close);
  }

  /** Does the same as {@link #admit(IncomingRequest, Map, Map)}, without blocking. */
  public CompletableFuture<Admission> admitAsync(
      IncomingRequest request, Map<String, String> attributes, Map<String, Long> costs) {
    PermitWait wait = new PermitWait(cluster);
    return wait.publish(start(request, attributes, costs, wait), Admission::close);
  }

  /**
   * Does the same as {@link #admitAsync(IncomingRequest, Map, Map)}, but stops waiting for a permit
   * when {@code ended} completes. Unlike a cancelled future, the result still has an admission.
   */
  public CompletableFuture<Admission> admitAsync(
      IncomingRequest request,
      Map<String, String> attributes,
      Map<String, Long> costs,
      CompletionStage<?> ended) {
    PermitWait wait = new PermitWait(cluster);
    ended.whenComplete((_, _) -> wait.cancel());
    return wait.publish(start(request, attributes, costs, wait), Admission::close);
  }

  /** Reports an assumed status and logs the reason, unless a status has been reported. */
  public void reportAssumed(Admission admission, int status, String reason) {
    if (admission.awaitsReport()) {
      admission.report(status);
      cluster.warnings.warn(Warnings.Topic.STATUS_ASSUMED, status + ", because " + reason);
    }
  }

  private static Admission await(CompletableFuture<Admission> admission, PermitWait wait) {
    return wait.await(
        admission, Admission::close, denial -> Admission.decided(denial, null, () -> {}));
  }

  private CompletableFuture<Admission> start(Request request, PermitWait wait) {
    if (client.isOff()) {
      return CompletableFuture.completedFuture(Admission.unchecked());
    }
    Values values = new Values(request.attributes());
    Options options = new Options(request.canWait() ? wait : null, false, new Login());
    return check(values, request.costs(), options)
        .whenComplete((admission, failure) -> warnAboutUnusedNames(request));
  }

  /** Reads everything from the request on the caller's thread, and starts the check. */
  private CompletableFuture<Admission> start(
      IncomingRequest request,
      Map<String, String> ownAttributes,
      Map<String, Long> ownCosts,
      PermitWait wait) {
    Map<String, String> attributes = attributes(request, ownAttributes);
    Map<String, Long> costs = Request.withoutNulls(ownCosts);
    if (client.isOff()) {
      return CompletableFuture.completedFuture(Admission.unchecked());
    }
    Check last = request.attribute(CHECKS_ATTRIBUTE) instanceof Check check ? check : null;
    Check identical = findIdentical(last, attributes, costs);
    if (identical != null) {
      // A retry filter can resubmit a request that was denied, or whose check is still in flight.
      return identical
          .admission()
          .thenApply(first -> first.allowed() ? Admission.unchecked() : first);
    }
    CompletableFuture<Admission> admission =
        decide(request, ownAttributes, attributes, costs, wait);
    request.setAttribute(
        CHECKS_ATTRIBUTE,
        new Check(client.settings.servers(), api.name, attributes, costs, admission, last));
    return admission;
  }

  private CompletableFuture<Admission> decide(
      IncomingRequest request,
      Map<String, String> ownAttributes,
      Map<String, String> attributes,
      Map<String, Long> costs,
      PermitWait wait) {
    Values values = new Values(attributes, parts(request), false);
    boolean isBehindProxy = ownAttributes.get("ip") == null && isBehindProxy(request, attributes);
    Options options = new Options(wait, isBehindProxy, Login.attachTo(request));
    String path = attributes.get("path");
    String asText = DotSegments.asText(path);
    if (asText.equals(path)) {
      return check(values, costs, options);
    }
    Values resolved =
        ownAttributes.get("path") == null ? values.with("path", request.resolvedPath()) : values;
    return api.peek(values.with("path", asText), Map.of(), false)
        .handle((peek, failure) -> peek == null || !peek.summary().has(Protocol.UNMATCHED))
        .thenCompose(
            mayHideLimit ->
                check(
                    new Values(resolved.attributes(), resolved.parts(), mayHideLimit),
                    costs,
                    options));
  }

  private CompletableFuture<Admission> check(
      Values values, Map<String, Long> costs, Options options) {
    PermitWait wait = delayed.incrementAndGet() <= delayedMax ? options.permitWait() : null;
    return api.check(values, costs, wait)
        .handle(
            (decision, failure) -> {
              Handle handle = api.handle();
              if (options.isBehindProxy() && handle != null && handle.slots().contains("ip")) {
                cluster.warnings.once(
                    "all callers behind a proxy share one counter: configure the framework to"
                        + " trust the proxy, or return ip from the attributes callback. In Spring"
                        + " Boot on Tomcat, set server.forward-headers-strategy=native, because"
                        + " the strategy \"framework\" lets callers choose their address");
              }
              IntConsumer reporter =
                  handle != null && handle.countsReports()
                      ? status -> report(options.login().reportValues(values, status), costs)
                      : null;
              if (decision != null) {
                decision.permit().ifPresent(Permit::keepAlive);
                return Admission.decided(decision, reporter, countDelay(decision.delay()));
              }
              delayed.decrementAndGet();
              TollkeeperException cause = Futures.unwrap(failure);
              return client.allowsAfter(cause)
                  ? Admission.failedOpen(reporter)
                  : Admission.rejected(cause.kind(), handle);
            });
  }

  private void warnAboutUnusedNames(Request request) {
    Handle handle = api.handle();
    if (handle == null) {
      return;
    }
    for (String name : request.attributes().keySet()) {
      if (!ROUTE_ATTRIBUTES.contains(name)) {
        warnIfUnused("attribute", name, handle.slots());
      }
    }
    for (String name : request.costs().keySet()) {
      warnIfUnused("meter", name, handle.meters());
    }
  }

  private void warnIfUnused(String kind, String name, List<String> used) {
    if (!used.contains(name) && unusedNames.size() < UNUSED_NAMES_MAX && unusedNames.add(name)) {
      Warnings.log(
          "the %s %s is ignored, because %s uses only %s".formatted(kind, name, api.name, used));
    }
  }

  /** Keeps counting a request until its delay ends, or until the returned task runs. */
  private Runnable countDelay(Duration delay) {
    if (delay.isZero()) {
      delayed.decrementAndGet();
      return () -> {};
    }
    var ended = new CompletableFuture<Void>();
    ended.completeOnTimeout(null, delay.toNanos(), TimeUnit.NANOSECONDS);
    ended.thenRun(delayed::decrementAndGet);
    return () -> ended.complete(null);
  }

  private void report(Values values, Map<String, Long> costs) {
    cluster.warnings.onFailure(api.report(values, costs), Warnings.Topic.NOT_REPORTED);
  }

  private static Map<String, String> attributes(IncomingRequest request, Map<String, String> own) {
    Map<String, String> attributes = new HashMap<>();
    attributes.put("method", request.method().toUpperCase(Locale.ROOT));
    // The server would treat a backslash as a separator, and Java's routers do not.
    String path = request.path().replace("\\", "%5C");
    attributes.put("path", path.isEmpty() ? "/" : path);
    String ip = request.remoteAddress();
    if (ip != null && !ip.isEmpty()) {
      attributes.put("ip", bareAddress(ip));
    }
    own.forEach(
        (name, value) -> {
          if (value != null) {
            attributes.put(name, value);
          }
        });
    return attributes;
  }

  /** Removes the brackets and the zone of an IPv6 address. */
  private static String bareAddress(String ip) {
    int zone = ip.indexOf('%');
    return (zone < 0 ? ip : ip.substring(0, zone)).replace("[", "").replace("]", "");
  }

  private static Map<String, String> parts(IncomingRequest request) {
    Map<String, String> parts = new HashMap<>();
    parts.put("@query", request.query());
    parts.put("@host", request.host());
    parts.put("@cookie", String.join("; ", request.headers("Cookie")));
    parts.put("@authorization", String.join(",", request.headers("Authorization")));
    parts.values().removeIf(part -> part == null || part.isEmpty());
    return parts;
  }

  /** Returns the request's earlier check with the same API, attributes and costs, or null. */
  private Check findIdentical(Check last, Map<String, String> attributes, Map<String, Long> costs) {
    boolean sharesLimits = false;
    for (Check other = last; other != null; other = other.earlier()) {
      if (other.servers().equals(client.settings.servers())
          && other.api().split("/")[0].equals(api.name.split("/")[0])) {
        if (other.api().equals(api.name)
            && other.attributes().equals(attributes)
            && other.costs().equals(costs)) {
          cluster.warnings.once("a request reaches the filter twice, and is counted once");
          return other;
        }
        sharesLimits = true;
      }
    }
    if (sharesLimits) {
      cluster.warnings.once(
          "a request reaches the filter twice, and is counted twice by each limit that applies"
              + " both times");
    }
    return null;
  }

  /** Returns whether the request has forwarding headers that do not name the caller's address. */
  private static boolean isBehindProxy(IncomingRequest request, Map<String, String> attributes) {
    String ip = attributes.get("ip");
    boolean isForwarded = false;
    for (String header : PROXY_HEADERS) {
      for (String value : request.headers(header)) {
        isForwarded = true;
        for (String word : ADDRESS_SEPARATORS.split(value)) {
          if ((word.replace("::ffff:", "") + ":").startsWith(ip + ":")) {
            return false;
          }
        }
      }
    }
    return isForwarded && ip != null && !hasTomcatReplacedAddress(request, ip);
  }

  /**
   * Tomcat removes the caller's address from X-Forwarded-For, so the headers cannot confirm it.
   * Tomcat has used the header if entries remain, or if the address is not a proxy's private one.
   */
  private static boolean hasTomcatReplacedAddress(IncomingRequest request, String ip) {
    return request.isFromTrustedProxy()
        && !(request.headers("X-Forwarded-For").isEmpty() && PRIVATE_ADDRESS.matcher(ip).matches());
  }
}
