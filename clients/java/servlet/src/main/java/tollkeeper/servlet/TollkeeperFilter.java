package tollkeeper.servlet;

import jakarta.servlet.AsyncEvent;
import jakarta.servlet.AsyncListener;
import jakarta.servlet.DispatcherType;
import jakarta.servlet.Filter;
import jakarta.servlet.FilterChain;
import jakarta.servlet.ServletException;
import jakarta.servlet.ServletRequest;
import jakarta.servlet.ServletResponse;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.TreeSet;
import java.util.function.BiConsumer;
import tollkeeper.Admission;
import tollkeeper.Decision;
import tollkeeper.HttpLimiter;
import tollkeeper.Reply;
import tollkeeper.TollkeeperClient;

/**
 * A servlet filter that enforces a Tollkeeper policy. The filter sends the policy's headers and
 * denials, waits for delays and permits, renews and releases permits, and reports statuses.
 * Handlers find the decision in the request attribute {@link Decision#ATTRIBUTE}.
 *
 * <p>Register the filter with async support. The filter does not close its client.
 */
public final class TollkeeperFilter implements Filter {
  /** The default maximum of delayed requests, each of which occupies one container thread. */
  public static final int DEFAULT_DELAYED_MAX = 100;

  private final HttpLimiter limiter;
  private final ServletCallbacks callbacks;
  private final BiConsumer<HttpServletRequest, HttpServletResponse> beforeDenial;

  /** Creates a filter that sends only the built-in attributes. */
  public TollkeeperFilter(TollkeeperClient client) {
    this(client, request -> Map.of());
  }

  /** Creates a filter with callbacks. */
  public TollkeeperFilter(TollkeeperClient client, ServletCallbacks callbacks) {
    this(client, callbacks, DEFAULT_DELAYED_MAX);
  }

  /** Creates a filter that denies instead of delaying while {@code delayedMax} requests wait. */
  public TollkeeperFilter(TollkeeperClient client, ServletCallbacks callbacks, int delayedMax) {
    this(client, callbacks, delayedMax, (request, response) -> {});
  }

  /**
   * Creates a filter that calls {@code beforeDenial} before each response of its own, to add
   * headers that later filters would have added, such as those of CORS.
   */
  public TollkeeperFilter(
      TollkeeperClient client,
      ServletCallbacks callbacks,
      int delayedMax,
      BiConsumer<HttpServletRequest, HttpServletResponse> beforeDenial) {
    this.limiter = new HttpLimiter(client, delayedMax);
    this.callbacks = Objects.requireNonNull(callbacks, "callbacks");
    this.beforeDenial = Objects.requireNonNull(beforeDenial, "beforeDenial");
  }

  @Override
  public void doFilter(ServletRequest request, ServletResponse response, FilterChain chain)
      throws IOException, ServletException {
    if (request.getDispatcherType() == DispatcherType.REQUEST
        && request instanceof HttpServletRequest httpRequest
        && response instanceof HttpServletResponse httpResponse
        && !callbacks.isExempt(httpRequest)) {
      limit(httpRequest, httpResponse, chain);
    } else {
      chain.doFilter(request, response);
    }
  }

  private void limit(HttpServletRequest request, HttpServletResponse response, FilterChain chain)
      throws IOException, ServletException {
    Admission admission =
        limiter.admit(
            new ServletIncomingRequest(request),
            callbacks.attributes(request),
            callbacks.costs(request));
    admission.decision().ifPresent(decision -> request.setAttribute(Decision.ATTRIBUTE, decision));
    if (!admission.allowed()) {
      Reply denial = admission.denial(decision -> callbacks.onDenied(request, decision));
      beforeDenial.accept(request, response);
      send(denial, response);
      return;
    }
    sleep(admission);
    boolean isAsync = false;
    boolean defersErrors = TollkeeperStatusFilter.watch(request, admission);
    try {
      var limited = new LimitedResponse(response, admission, defersErrors);
      chain.doFilter(request, limited);
      if (request.isAsyncStarted()) {
        request.getAsyncContext().addListener(new CompletionListener(limited, admission));
        isAsync = true;
      } else {
        limited.report(response.getStatus());
      }
    } catch (Throwable e) {
      if (!defersErrors) {
        limiter.reportAssumed(
            admission,
            HttpServletResponse.SC_INTERNAL_SERVER_ERROR,
            "the application threw an exception, and TollkeeperStatusFilter is not registered");
      }
      throw e;
    } finally {
      if (!isAsync) {
        admission.close();
      }
    }
  }

  private static void sleep(Admission admission) throws ServletException {
    try {
      Thread.sleep(admission.delay());
    } catch (InterruptedException e) {
      admission.close();
      Thread.currentThread().interrupt();
      throw new ServletException("interrupted while the request was delayed", e);
    }
  }

  /** Sends a reply, whose headers replace those with the same names. */
  public static void send(Reply reply, HttpServletResponse response) throws IOException {
    response.setStatus(reply.status());
    Set<String> names = new TreeSet<>(String.CASE_INSENSITIVE_ORDER);
    for (Reply.Header header : reply.headers()) {
      if (names.add(header.name())) {
        response.setHeader(header.name(), header.value());
      } else {
        response.addHeader(header.name(), header.value());
      }
    }
    response.setContentLength(reply.body().length);
    response.getOutputStream().write(reply.body());
  }

  /** Ends an asynchronous request. The container also completes one that fails or times out. */
  private record CompletionListener(LimitedResponse response, Admission admission)
      implements AsyncListener {
    @Override
    public void onComplete(AsyncEvent event) {
      response.report(response.getStatus());
      admission.close();
    }

    @Override
    public void onStartAsync(AsyncEvent event) {
      event.getAsyncContext().addListener(this);
    }

    @Override
    public void onTimeout(AsyncEvent event) {}

    @Override
    public void onError(AsyncEvent event) {}
  }
}
