package scenarios;

import static java.nio.charset.StandardCharsets.UTF_8;

import jakarta.servlet.Filter;
import jakarta.servlet.ServletException;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.util.Map;
import java.util.Optional;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.web.servlet.FilterRegistrationBean;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.web.bind.annotation.CookieValue;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestBody;
import org.springframework.web.bind.annotation.RequestMapping;
import org.springframework.web.bind.annotation.RequestMethod;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.context.request.async.DeferredResult;
import tollkeeper.Decision;
import tollkeeper.Reply;
import tollkeeper.TollkeeperClient;
import tollkeeper.servlet.ServletCallbacks;
import tollkeeper.servlet.TollkeeperFilter;

/** The application for Spring MVC. */
@Configuration(proxyBeanMethods = false)
@EnableAutoConfiguration
@RestController
public class MvcApplication {
  private static final String BODY = "scenarios.body";

  private final TollkeeperClient client;

  MvcApplication(TollkeeperClient client) {
    this.client = client;
  }

  /** Starts the application. */
  public static void main(String[] arguments) {
    Common.start(
        MvcApplication.class,
        Map.of("tollkeeper.api", Common.api(), "spring.mvc.dispatch-options-request", true));
  }

  @Bean
  ServletCallbacks callbacks() {
    return new ServletCallbacks() {
      @Override
      public Map<String, String> attributes(HttpServletRequest request) {
        return Common.attributes(
            Common.readsBody()
                ? (String) request.getAttribute(BODY)
                : request.getHeader("X-Attributes"));
      }

      @Override
      public Map<String, Long> costs(HttpServletRequest request) {
        return Common.costs(request.getHeader("X-Costs"));
      }

      @Override
      public Optional<Reply> onDenied(HttpServletRequest request, Decision decision) {
        return Common.captcha(request.getHeader("X-Captcha"), decision);
      }

      @Override
      public boolean isExempt(HttpServletRequest request) {
        return request.getServletPath().startsWith("/-/");
      }
    };
  }

  @Bean
  FilterRegistrationBean<Filter> secondMount(ServletCallbacks callbacks) {
    var registration = new FilterRegistrationBean<Filter>(new TollkeeperFilter(client, callbacks));
    registration.setEnabled(Common.mountsTwice());
    return registration;
  }

  /** Buffers the body, which the attributes callback and the handler both read. */
  @Bean
  FilterRegistrationBean<Filter> bodyBuffer() {
    var registration =
        new FilterRegistrationBean<Filter>(
            (request, response, chain) -> {
              request.setAttribute(
                  BODY, new String(request.getInputStream().readAllBytes(), UTF_8));
              chain.doFilter(request, response);
            });
    registration.setOrder(-200);
    registration.setEnabled(Common.readsBody());
    return registration;
  }

  /** Turns an exception into a status outside the limiter, as Spring Security can. */
  @Bean
  FilterRegistrationBean<Filter> exceptionTranslation() {
    var registration =
        new FilterRegistrationBean<Filter>(
            (request, response, chain) -> {
              try {
                chain.doFilter(request, response);
              } catch (ServletException e) {
                String status = ((HttpServletRequest) request).getHeader("X-Translate");
                if (status == null) {
                  throw e;
                }
                ((HttpServletResponse) response).sendError(Common.status(status));
              }
            });
    registration.setOrder(-200);
    return registration;
  }

  @RequestMapping(path = "/error", headers = "X-Error-Page")
  String errorPage(HttpServletRequest request, HttpServletResponse response) {
    response.setStatus(Common.status(request.getHeader("X-Error-Page")));
    return "error";
  }

  @PostMapping(path = "/login", headers = "X-Time-Out")
  DeferredResult<String> timeOut() {
    return new DeferredResult<>(1L);
  }

  @PostMapping("/-/call")
  String call(@RequestBody String body) {
    return Common.call(client, body);
  }

  @PostMapping("/show/{name}/all")
  String show(HttpServletRequest request, @CookieValue(name = "sid", required = false) String sid)
      throws IOException {
    String body =
        Common.readsBody()
            ? (String) request.getAttribute(BODY)
            : new String(request.getInputStream().readAllBytes(), UTF_8);
    Decision decision = (Decision) request.getAttribute(Decision.ATTRIBUTE);
    return Common.show(decision, sid, request.getHeader("Authorization"), body);
  }

  @RequestMapping(
      path = "/**",
      method = {
        RequestMethod.GET,
        RequestMethod.HEAD,
        RequestMethod.POST,
        RequestMethod.PUT,
        RequestMethod.PATCH,
        RequestMethod.DELETE,
        RequestMethod.OPTIONS
      })
  void respond(HttpServletRequest request, HttpServletResponse response)
      throws IOException, InterruptedException {
    Thread.sleep(Common.millis(request.getHeader("X-Hold-Ms")));
    if (request.getHeader("X-Fail") != null) {
      throw new IllegalStateException("the application fails");
    }
    response.setStatus(Common.status(request.getHeader("X-Status")));
    response.setHeader("X-App", "1");
    for (long left = Common.millis(request.getHeader("X-Stream-Ms")).toMillis();
        left > 0;
        left -= 50) {
      response.flushBuffer();
      Thread.sleep(50);
      response.getOutputStream().write('.');
    }
    response.getOutputStream().write("ok".getBytes(UTF_8));
  }
}
