package tollkeeper.servlet;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static tollkeeper.TestServer.until;

import jakarta.servlet.AsyncContext;
import jakarta.servlet.DispatcherType;
import jakarta.servlet.Filter;
import jakarta.servlet.http.HttpServlet;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.nio.file.Path;
import java.util.EnumSet;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.LinkedBlockingQueue;
import org.apache.catalina.Context;
import org.apache.catalina.LifecycleException;
import org.apache.catalina.startup.Tomcat;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import tollkeeper.Request;
import tollkeeper.TestServer;
import tollkeeper.TollkeeperClient;

/** Tests the filter in Tomcat, without Spring. */
class TollkeeperFilterTest {
  private static final String POLICY =
      """
      schema = 1
      [api.shop]
      headers.always.X-Remaining = "{binding.remaining}"
      denied.body = '{"error": "später"}'
      [api.shop.limit]
      two   = { on = "/two", per = ["user"], bucket = "1/week burst 2" }
      job   = { on = "/job", per = ["user"], concurrent = 1, lease = "1hour" }
      login = { on = "/login", per = ["user"], bucket = "1/week burst 1", charge = { status = "401" } }
      """;

  private static final HttpClient HTTP =
      HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).build();
  private static final BlockingQueue<AsyncContext> SUSPENDED = new LinkedBlockingQueue<>();
  private static final BlockingQueue<Boolean> DENIED_AT_COMMIT = new LinkedBlockingQueue<>();
  private static final Tomcat TOMCAT = new Tomcat();
  private static TestServer server;
  private static TollkeeperClient client;

  @BeforeAll
  static void start(@TempDir Path directory) throws IOException, LifecycleException {
    server = TestServer.start(directory, POLICY);
    client = server.client().api("shop").build();
    TOMCAT.setBaseDir(directory.toString());
    TOMCAT.setSilent(true);
    TOMCAT.setPort(0);
    TOMCAT.getConnector().setProperty("address", "127.0.0.1");
    Context context = TOMCAT.addContext("/app", null);
    Filter filter =
        new TollkeeperFilter(client, request -> Map.of("user", request.getHeader("X-User")));
    context.addServletContainerInitializer(
        (classes, servlets) -> {
          servlets.addListener(new TollkeeperStatusFilter());
          var status = servlets.addFilter("tollkeeperStatus", new TollkeeperStatusFilter());
          status.setAsyncSupported(true);
          status.addMappingForUrlPatterns(
              EnumSet.of(DispatcherType.REQUEST, DispatcherType.ERROR), false, "/*");
          var registration = servlets.addFilter("tollkeeper", filter);
          registration.setAsyncSupported(true);
          registration.addMappingForUrlPatterns(null, false, "/*");
          var servlet = servlets.addServlet("app", new Application());
          servlet.setAsyncSupported(true);
          servlet.addMapping("/");
        },
        null);
    TOMCAT.start();
  }

  @AfterAll
  static void stop() throws LifecycleException {
    if (server != null) {
      TOMCAT.stop();
      client.close();
      server.close();
    }
  }

  private static CompletableFuture<HttpResponse<String>> begin(String target, String user) {
    String url = "http://127.0.0.1:" + TOMCAT.getConnector().getLocalPort() + "/app" + target;
    HttpRequest request = HttpRequest.newBuilder(URI.create(url)).header("X-User", user).build();
    return HTTP.sendAsync(request, HttpResponse.BodyHandlers.ofString(UTF_8));
  }

  private static HttpResponse<String> get(String target, String user) {
    return begin(target, user).join();
  }

  @Test
  void thirdRequestGetsTheDenialOfThePolicy() {
    assertEquals(List.of("1"), get("/two?reset", "ada").headers().allValues("X-Remaining"));
    assertEquals(List.of("own"), get("/two?header", "ada").headers().allValues("X-Remaining"));
    HttpResponse<String> denial = get("/two", "ada");
    assertEquals(429, denial.statusCode());
    assertEquals("{\"error\": \"später\"}", denial.body());
  }

  @Test
  void everyPathThatTheContainerMapsToTheRouteIsCharged() {
    for (String path :
        List.of(
            "/x/../two", "/x/..;a/two", "/;a/two", "/../app/two", "/%74wo;a", "//two", ";a/two")) {
      HttpResponse<String> response = get(path, path);
      assertEquals("/two", response.body(), path);
      assertEquals(List.of("1"), response.headers().allValues("X-Remaining"), path);
    }
  }

  @Test
  void finalStatusIsReportedBeforeTheCallerSeesIt() throws InterruptedException {
    for (String how : List.of("late", "error", "length", "flush", "redirect")) {
      assertEquals(401, get("/login?" + how, how).statusCode(), how);
      assertEquals(429, get("/login", how).statusCode(), how);
    }
    for (String how : List.of("length", "flush", "redirect")) {
      assertEquals(true, DENIED_AT_COMMIT.take(), how);
    }
  }

  @Test
  void asynchronousRequestHoldsItsPermitAndIsReported() throws InterruptedException {
    var first = begin("/job?async", "ada");
    AsyncContext suspended = SUSPENDED.take();
    assertEquals(429, get("/job", "ada").statusCode());
    suspended.complete();
    assertEquals(List.of("0"), first.join().headers().allValues("X-Remaining"));
    until("the permit is released", () -> get("/job", "ada").statusCode() == 200);

    final var login = begin("/login?async", "ada");
    suspended = SUSPENDED.take();
    ((HttpServletResponse) suspended.getResponse()).setStatus(401);
    suspended.complete();
    assertEquals(401, login.join().statusCode());
    assertEquals(429, get("/login", "ada").statusCode());
  }

  /** Responds in the manner that the query string names. */
  @SuppressWarnings("serial")
  private static final class Application extends HttpServlet {
    @Override
    protected void doGet(HttpServletRequest request, HttpServletResponse response)
        throws IOException {
      switch (Objects.toString(request.getQueryString(), "")) {
        case "reset" -> response.reset();
        case "header" -> response.addHeader("x-remaining", "own");
        case "async" -> {
          AsyncContext context = request.startAsync();
          context.setTimeout(0);
          SUSPENDED.add(context);
        }
        case "error" -> response.sendError(401);
        case "late" -> {
          response.getWriter().write("wrong password");
          response.setStatus(401);
        }
        case "length", "flush", "redirect" -> commitEarly(request, response);
        default -> response.getWriter().write(request.getServletPath());
      }
    }

    /** Commits the response, and records whether the status has been reported by then. */
    private static void commitEarly(HttpServletRequest request, HttpServletResponse response)
        throws IOException {
      response.setStatus(401);
      switch (request.getQueryString()) {
        case "length" -> {
          response.setContentLength(2);
          response.getOutputStream().write(new byte[2]);
        }
        case "redirect" -> response.sendRedirect("/app/login", 401);
        default -> response.getWriter().flush();
      }
      String user = request.getHeader("X-User");
      Request login = Request.builder().route("GET", "/login").attribute("user", user).build();
      DENIED_AT_COMMIT.add(!client.peek(login).allowed());
    }
  }
}
