package tollkeeper.gateway;

import java.util.OptionalInt;
import java.util.concurrent.atomic.AtomicReference;
import java.util.regex.Pattern;
import org.springframework.cloud.gateway.support.ServerWebExchangeUtils;
import org.springframework.http.HttpHeaders;
import org.springframework.web.server.ServerWebExchange;
import reactor.netty.http.client.HttpClientResponse;

/** The status to report for a gRPC call, whose HTTP status is 200 even if the call fails. */
final class GrpcStatus {
  private static final String HEADER = "grpc-status";

  /** This excludes gRPC-Web, which has no trailers. */
  private static final Pattern CONTENT_TYPE =
      Pattern.compile("application/grpc *([+;].*)?", Pattern.CASE_INSENSITIVE);

  private GrpcStatus() {}

  /**
   * Returns the status to report for a response with status 200, or an empty result if the response
   * is gRPC's and its status has not arrived.
   */
  static OptionalInt replacing200(ServerWebExchange exchange) {
    HttpHeaders headers = exchange.getResponse().getHeaders();
    String code = headers.getFirst(HEADER);
    if (code == null) {
      String type = headers.getFirst(HttpHeaders.CONTENT_TYPE);
      if (type == null || !CONTENT_TYPE.matcher(type).matches()) {
        return OptionalInt.of(200);
      }
      code = fromTrailers(exchange);
    }
    return code == null ? OptionalInt.empty() : OptionalInt.of(toHttp(code));
  }

  /** Reads the upstream server's trailers without waiting. Gateway 4 does not forward them. */
  private static String fromTrailers(ServerWebExchange exchange) {
    HttpClientResponse upstream =
        exchange.getAttribute(ServerWebExchangeUtils.CLIENT_RESPONSE_ATTR);
    var code = new AtomicReference<String>();
    if (upstream != null) {
      upstream
          .trailerHeaders()
          .onErrorComplete()
          .subscribe(trailers -> code.set(trailers.get(HEADER)))
          .dispose();
    }
    return code.get();
  }

  /** Converts a code by the table in docs/guides/grpc.md. */
  private static int toHttp(String code) {
    return switch (code) {
      case "0" -> 200;
      case "1" -> 499;
      case "3", "9", "11" -> 400;
      case "4" -> 504;
      case "5" -> 404;
      case "6", "10" -> 409;
      case "7" -> 403;
      case "8" -> 429;
      case "12" -> 501;
      case "14" -> 503;
      case "16" -> 401;
      default -> 500;
    };
  }
}
