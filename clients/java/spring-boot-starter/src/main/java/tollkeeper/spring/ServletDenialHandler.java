package tollkeeper.spring;

import jakarta.servlet.FilterChain;
import jakarta.servlet.ServletException;
import jakarta.servlet.ServletRequest;
import jakarta.servlet.ServletResponse;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import org.springframework.beans.factory.ListableBeanFactory;
import org.springframework.web.bind.annotation.ControllerAdvice;
import org.springframework.web.bind.annotation.ExceptionHandler;
import tollkeeper.servlet.TollkeeperFilter;

/** Sends the response of a {@link RateLimitException} in Spring MVC. */
@ControllerAdvice
class ServletDenialHandler extends DenialHandler {
  ServletDenialHandler(ListableBeanFactory beans) {
    super(beans);
  }

  @ExceptionHandler
  void handle(RateLimitException denial, HttpServletResponse response) throws IOException {
    if (response.isCommitted()) {
      throw denial;
    }
    send(denial, response);
  }

  /** Handles a denial outside a controller, for example in a filter. */
  static void filter(ServletRequest request, ServletResponse response, FilterChain chain)
      throws IOException, ServletException {
    try {
      chain.doFilter(request, response);
    } catch (ServletException | RuntimeException e) {
      RateLimitException denial = findDenial(e);
      if (denial == null || response.isCommitted()) {
        throw e;
      }
      send(denial, (HttpServletResponse) response);
    }
  }

  private static void send(RateLimitException denial, HttpServletResponse response)
      throws IOException {
    response.resetBuffer();
    TollkeeperFilter.send(denial.reply(), response);
  }
}
