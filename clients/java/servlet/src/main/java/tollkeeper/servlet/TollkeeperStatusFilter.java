package tollkeeper.servlet;

import jakarta.servlet.DispatcherType;
import jakarta.servlet.Filter;
import jakarta.servlet.FilterChain;
import jakarta.servlet.ServletException;
import jakarta.servlet.ServletRequest;
import jakarta.servlet.ServletResponse;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.util.ArrayList;
import java.util.List;
import tollkeeper.Admission;

/**
 * A filter that reports the status of a request whose exception has passed through {@link
 * TollkeeperFilter}. An earlier filter, such as Spring Security, may turn that exception into any
 * status. Register this filter before all such filters, with async support.
 */
public final class TollkeeperStatusFilter implements Filter {
  private static final String ATTRIBUTE = "tollkeeper.failedAdmissions";

  private record Failed(List<Admission> admissions) {}

  /** Creates the filter. */
  public TollkeeperStatusFilter() {}

  /** Defers a report until the status is known. Returns false if this filter is not registered. */
  static boolean deferReport(ServletRequest request, Admission admission) {
    return request.getAttribute(ATTRIBUTE) instanceof Failed failed
        && failed.admissions().add(admission);
  }

  @Override
  public void doFilter(ServletRequest request, ServletResponse response, FilterChain chain)
      throws IOException, ServletException {
    if (request.getDispatcherType() != DispatcherType.REQUEST
        || !(response instanceof HttpServletResponse httpResponse)) {
      chain.doFilter(request, response);
      return;
    }
    Failed failed = new Failed(new ArrayList<>());
    var reporting = new ReportingResponse(httpResponse, failed.admissions());
    request.setAttribute(ATTRIBUTE, failed);
    int status = HttpServletResponse.SC_INTERNAL_SERVER_ERROR;
    try {
      chain.doFilter(request, reporting);
      status = reporting.getStatus();
    } finally {
      request.removeAttribute(ATTRIBUTE);
      reporting.report(status);
    }
  }
}
