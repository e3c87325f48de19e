package scenarios;

import com.fasterxml.jackson.core.JsonProcessingException;
import com.fasterxml.jackson.core.type.TypeReference;
import com.fasterxml.jackson.databind.DeserializationFeature;
import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import org.springframework.boot.builder.SpringApplicationBuilder;
import tollkeeper.Decision;
import tollkeeper.Reply;
import tollkeeper.Request;
import tollkeeper.Reservation;
import tollkeeper.ReserveOptions;
import tollkeeper.TollkeeperClient;
import tollkeeper.TollkeeperException;

/** The parts of the interface in clients/tests/README.md that do not depend on the framework. */
final class Common {
  private static final ObjectMapper JSON =
      new ObjectMapper().disable(DeserializationFeature.ACCEPT_FLOAT_AS_INT);

  private Common() {}

  /** Starts an application with the settings of the environment, and any further properties. */
  static void start(Class<?> application, Map<String, Object> more) {
    Map<String, Object> properties = new HashMap<>(more);
    for (String name :
        List.of("servers", "token", "token-file", "certs", "when-unavailable", "prefer-leader")) {
      String value = System.getenv("APP_" + name.toUpperCase(Locale.ROOT).replace('-', '_'));
      if (value != null) {
        properties.put("tollkeeper." + name, value);
      }
    }
    if (System.getenv("APP_TIMEOUT_MS") != null) {
      properties.put("tollkeeper.timeout", System.getenv("APP_TIMEOUT_MS") + "ms");
    }
    var context = new SpringApplicationBuilder(application).properties(properties).run();
    System.out.println("listening " + context.getEnvironment().getProperty("local.server.port"));
  }

  static String api() {
    return System.getenv("APP_API");
  }

  static boolean mountsTwice() {
    return "2".equals(System.getenv("APP_MOUNTS"));
  }

  static boolean readsBody() {
    return System.getenv("APP_BODY") != null;
  }

  static Duration millis(String header) {
    return Duration.ofMillis(header == null ? 0 : Long.parseLong(header));
  }

  static int status(String header) {
    return header == null ? 200 : Integer.parseInt(header);
  }

  static Map<String, String> attributes(String json) {
    return parse(json, new TypeReference<Map<String, String>>() {});
  }

  static Map<String, Long> costs(String json) {
    return parse(json, new TypeReference<Map<String, Long>>() {});
  }

  static Optional<Reply> captcha(String header, Decision decision) {
    return Optional.ofNullable(header)
        .map(_ -> Reply.of(418, "text/plain", "captcha " + decision.binding().orElse("")));
  }

  static String show(Decision decision, String session, String authorization, String body) {
    Map<String, Object> seen = new HashMap<>();
    String[] words = Objects.toString(authorization, "").split(" +");
    seen.put("key", words.length > 1 && words[0].equalsIgnoreCase("bearer") ? words[1] : null);
    seen.put("session", session);
    seen.put("body", Objects.toString(body, ""));
    seen.put("decision", null);
    if (decision != null && decision.binding().isPresent()) {
      long remaining = decision.limits().get(decision.binding().get()).remaining();
      seen.put(
          "decision",
          List.of(decision.account().orElse(""), decision.tier().orElse(""), remaining));
    }
    return JSON.valueToTree(seen).toString();
  }

  /** Makes the direct call that a body describes, and blocks until the call has ended. */
  static String call(TollkeeperClient client, String body) {
    Map<String, JsonNode> order = parse(body, new TypeReference<Map<String, JsonNode>>() {});
    Request request =
        new Request(
            attributes(order.get("attributes").toString()),
            amounts(order, "costs"),
            order.containsKey("can_wait") && order.get("can_wait").asBoolean());
    try {
      return switch (order.get("op").asText()) {
        case "check" -> describe(client.check(request));
        case "peek" -> describe(client.peek(request));
        case "usage" -> client.usage(request);
        case "reserve" -> reserve(client, request, order);
        default -> {
          client.reset(request, order.containsKey("limit") ? order.get("limit").asText() : null);
          yield "{}";
        }
      };
    } catch (TollkeeperException e) {
      boolean isUnavailable = e.kind() == TollkeeperException.Kind.UNAVAILABLE;
      return "{\"error\": \"" + (isUnavailable ? "unavailable" : "refused") + "\"}";
    }
  }

  private static String describe(Decision decision) {
    var result = JSON.createObjectNode().put("allowed", decision.allowed());
    result.put("binding", decision.binding().orElse(null));
    result.put("retry_after_ms", decision.retryAfter().toMillis());
    result.put("delay_ms", decision.delay().toMillis());
    var remaining = result.putObject("remaining");
    decision.limits().forEach((name, limit) -> remaining.put(name, limit.remaining()));
    return result.toString();
  }

  private static String reserve(
      TollkeeperClient client, Request request, Map<String, JsonNode> order) {
    Decision decision =
        client.reserve(request, new ReserveOptions(amounts(order, "at_least"), Duration.ZERO));
    Map<String, Long> granted = new HashMap<>();
    if (decision.reservation().isPresent()) {
      Reservation reservation = decision.reservation().get();
      granted.putAll(reservation.granted());
      if (order.containsKey("prolong")) {
        granted.putAll(
            reservation.prolong(amounts(order, "prolong"), ReserveOptions.DEFAULT).granted());
      }
      if (order.containsKey("settle")) {
        reservation.settle(amounts(order, "settle"));
      } else {
        reservation.cancel();
      }
    }
    return JSON.valueToTree(Map.of("allowed", decision.allowed(), "granted", granted)).toString();
  }

  private static Map<String, Long> amounts(Map<String, JsonNode> order, String field) {
    return costs(Objects.toString(order.get(field), null));
  }

  private static <T> T parse(String json, TypeReference<T> type) {
    try {
      return JSON.readValue(json == null ? "{}" : json, type);
    } catch (JsonProcessingException e) {
      throw new IllegalStateException("invalid JSON");
    }
  }
}
