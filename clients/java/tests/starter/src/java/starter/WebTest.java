package starter;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.assertj.core.api.Assertions.assertThat;

import java.net.CookieManager;
import java.net.URI;
import java.net.URLEncoder;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.util.Base64;
import java.util.List;
import java.util.function.Supplier;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.context.ApplicationContext;
import tollkeeper.junit.TollkeeperTest;

/** A browser, and the tests that hold for both web stacks and for both orders of the filter. */
@TollkeeperTest(policy = "policy.toml")
abstract class WebTest {
  static final String ORIGIN = "https://app.example";
  static final String ALLOW_ORIGIN = "Access-Control-Allow-Origin";
  static final String ANN =
      "Basic " + Base64.getEncoder().encodeToString("ann:right".getBytes(UTF_8));

  private static final Pattern CSRF = Pattern.compile("name=\"_csrf\"[^>]*value=\"([^\"]+)");
  private static final CookieManager COOKIES = new CookieManager();
  private static final HttpClient HTTP =
      HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).cookieHandler(COOKIES).build();

  @Autowired ApplicationContext context;

  @Value("${local.server.port}")
  int port;

  static List<Integer> statuses(int count, Supplier<HttpResponse<String>> request) {
    return Stream.generate(request).limit(count).map(HttpResponse::statusCode).toList();
  }

  HttpResponse<String> send(String method, String path, String body, String... headers) {
    var request =
        HttpRequest.newBuilder(URI.create("http://127.0.0.1:" + port + path))
            .method(method, HttpRequest.BodyPublishers.ofString(body));
    for (int i = 0; i < headers.length; i += 2) {
      request.header(headers[i], headers[i + 1]);
    }
    return HTTP.sendAsync(request.build(), HttpResponse.BodyHandlers.ofString(UTF_8)).join();
  }

  HttpResponse<String> get(String path, String... headers) {
    COOKIES.getCookieStore().removeAll();
    return send("GET", path, "", headers);
  }

  HttpResponse<String> postForm(String path, String form) {
    String type = "application/x-www-form-urlencoded";
    return send("POST", path, form, "Content-Type", type, "Accept", "text/html");
  }

  HttpResponse<String> logIn(String path, String user, String password) {
    Matcher token = CSRF.matcher(get("/login").body());
    assertThat(token.find()).isTrue();
    return postForm(
        path,
        "username=%s&password=%s&_csrf=%s"
            .formatted(URLEncoder.encode(user, UTF_8), password, token.group(1)));
  }

  @Test
  void wrongPasswordsLockOnlyThatUserOut() {
    assertThat(statuses(6, () -> logIn("/login", "ann", "wrong")))
        .containsExactly(302, 302, 302, 302, 302, 429);
    assertThat(logIn("/login", "ann", "right").statusCode()).isEqualTo(429);
    assertThat(logIn("/login", "bob", "wrong").statusCode()).isEqualTo(302);
  }

  @Test
  void correctPasswordClearsTheAttempts() {
    for (int round = 0; round < 2; round++) {
      assertThat(statuses(4, () -> logIn("/login", "ann", "wrong"))).containsOnly(302);
      assertThat(logIn("/login", "ann", "right").headers().firstValue("Location").orElseThrow())
          .doesNotContain("error");
    }
  }

  /** Spring MVC redirects such a request from its error page, with the status of a success. */
  @Test
  void loginWithoutCsrfTokenClearsNothing() {
    assertThat(statuses(4, () -> logIn("/login", "ann", "wrong"))).containsOnly(302);
    assertThat(postForm("/login", "username=ann&password=wrong").statusCode()).isIn(302, 403);
    assertThat(logIn("/login", "ann", "wrong").statusCode()).isEqualTo(429);
  }

  @Test
  void preflightsAreNotCounted() {
    String[] headers = {"Origin", ORIGIN, "Access-Control-Request-Method", "GET"};
    for (String path : List.of("/api/items", "/open/annotated", "/open/filtered")) {
      assertThat(statuses(3, () -> send("OPTIONS", path, "", headers))).containsOnly(200);
    }
    assertThat(statuses(3, () -> send("OPTIONS", "/open/annotated", ""))).endsWith(429);
  }

  @Test
  void denialHasTheCorsHeadersOfTheApplication() {
    for (String path : List.of("/api/items", "/open/annotated", "/open/filtered")) {
      statuses(2, () -> get(path, "Authorization", ANN, "X-User", "ann"));
      var denial = get(path, "Authorization", ANN, "X-User", "ann", "Origin", ORIGIN);
      assertThat(denial.statusCode()).as(path).isEqualTo(429);
      assertThat(denial.headers().allValues(ALLOW_ORIGIN)).as(path).containsExactly(ORIGIN);
    }
    for (var denial :
        List.of(
            get("/open/annotated", "Origin", "https://other.example"),
            get("/open/same-origin", "Origin", ORIGIN))) {
      assertThat(denial.statusCode()).isEqualTo(429);
      assertThat(denial.body()).isEqualTo(get("/open/annotated").body());
      assertThat(denial.headers().allValues(ALLOW_ORIGIN)).isEmpty();
    }
  }

  /** The application has a handler for all exceptions, which must not turn the denial into 500. */
  @Test
  void deniedMethodBecomesTheResponseOfThePolicy() {
    for (String kind : List.of("plain", "future", "route", "filter")) {
      String path = "/export/" + kind + "?user=" + kind;
      assertThat(get(path).body()).as(kind).isEqualTo("6 rows");
      var denial = get(path);
      assertThat(denial.statusCode()).as(kind).isEqualTo(402);
      assertThat(denial.body()).isEqualTo("{\"error\": \"später\"}");
      assertThat(denial.headers().allValues("X-Remaining")).containsExactly("4");
    }
    assertThat(get("/export/plain").statusCode()).isEqualTo(400);
  }
}
