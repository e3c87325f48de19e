package tollkeeper.servlet;

import jakarta.servlet.DispatcherType;
import jakarta.servlet.Filter;
import jakarta.servlet.FilterChain;
import jakarta.servlet.ServletException;
import jakarta.servlet.ServletRequest;
import jakarta.servlet.ServletRequestEvent;
import jakarta.servlet.ServletRequestListener;
import jakarta.servlet.ServletResponse;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.TimeUnit;
import tollkeeper.Admission;

/**
 * A filter that reports the final status of a failed request. After an error has passed through
 * {@link TollkeeperFilter}, an earlier filter or an error page may still set any status.
 *
 * <p>Register this class as a listener, and as the first filter for the dispatcher types REQUEST
 * and ERROR, with async support.
 */
public final class TollkeeperStatusFilter implements Filter, ServletRequestListener {
  private static final String ATTRIBUTE = "tollkeeper.reports";

  /**
   * Waits for an error page to start. Tomcat destroys an asynchronous request before that page, and
   * sends no later event if there is no such page.
   */
  private static final Executor AFTER_ERROR_PAGE =
      CompletableFuture.delayedExecutor(1, TimeUnit.SECONDS, Runnable::run);

  /** The admissions of one request, and the response of its first dispatch. */
  private static final class Reports {
    final List<Admission> admissions = new ArrayList<>();
    ReportingResponse response;
    volatile boolean isAsync;
    volatile boolean hasErrorPage;

    void reportUnlessErrorPage() {
      if (!hasErrorPage) {
        response.reportDeferredError();
      }
    }
  }

  /**
   * The response of an error page. If the page redirects a refused caller, the refusal is reported.
   * Spring Security redirects a login without a CSRF token in this way, and a report of 302 would
   * clear a lockout.
   */
  private static final class ErrorPageResponse extends ReportingResponse {
    private final int error;

    ErrorPageResponse(HttpServletResponse response, Reports reports) {
      super(response, reports.admissions, false);
      error = reports.response == null ? 0 : reports.response.deferredError();
    }

    @Override
    void report(int status) {
      boolean isRefusal = error == SC_UNAUTHORIZED || error == SC_FORBIDDEN;
      super.report(isRefusal && status / 100 == 3 ? error : status);
    }
  }

  /** Creates the filter. */
  public TollkeeperStatusFilter() {}

  /** Takes over the reporting of errors. Returns false unless this class is fully registered. */
  static boolean watch(ServletRequest request, Admission admission) {
    return request.getAttribute(ATTRIBUTE) instanceof Reports reports
        && reports.response != null
        && reports.admissions.add(admission);
  }

  @Override
  public void requestInitialized(ServletRequestEvent event) {
    event.getServletRequest().setAttribute(ATTRIBUTE, new Reports());
  }

  /** Reports an error that has no error page. */
  @Override
  public void requestDestroyed(ServletRequestEvent event) {
    if (event.getServletRequest().getAttribute(ATTRIBUTE) instanceof Reports reports
        && reports.response != null
        && reports.response.hasUnreportedError()) {
      if (reports.isAsync) {
        AFTER_ERROR_PAGE.execute(reports::reportUnlessErrorPage);
      } else {
        reports.response.reportDeferredError();
      }
    }
  }

  @Override
  public void doFilter(ServletRequest request, ServletResponse response, FilterChain chain)
      throws IOException, ServletException {
    if (!(request.getAttribute(ATTRIBUTE) instanceof Reports reports)
        || !(response instanceof HttpServletResponse httpResponse)) {
      chain.doFilter(request, response);
      return;
    }
    boolean isFirstDispatch = request.getDispatcherType() == DispatcherType.REQUEST;
    ReportingResponse reporting =
        isFirstDispatch
            ? new ReportingResponse(httpResponse, reports.admissions, true)
            : new ErrorPageResponse(httpResponse, reports);
    if (isFirstDispatch) {
      reports.response = reporting;
    } else if (request.getDispatcherType() == DispatcherType.ERROR) {
      reports.hasErrorPage = true;
    }
    try {
      chain.doFilter(request, reporting);
    } catch (Throwable e) {
      reporting.recordError(HttpServletResponse.SC_INTERNAL_SERVER_ERROR);
      throw e;
    }
    if (request.isAsyncStarted()) {
      reports.isAsync = true;
    } else {
      reporting.report(reporting.getStatus());
    }
  }
}
