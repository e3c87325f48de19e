package tollkeeper;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Objects;
import java.util.Optional;

/**
 * An HTTP response for the caller of your application.
 *
 * @param status the HTTP status
 * @param headers the headers, including {@code Content-Type} if there is one
 * @param body the bytes to send, which may be empty. The array is not copied
 */
public record Reply(int status, List<Header> headers, byte[] body) {
  static final String CONTENT_TYPE = "Content-Type";

  /**
   * A response header.
   *
   * @param name the header's name
   * @param value the value, with one character per byte (ISO 8859-1)
   */
  public record Header(String name, String value) {}

  /** Copies the headers. */
  public Reply {
    headers = List.copyOf(headers);
    Objects.requireNonNull(body, "body");
  }

  /** Returns a response whose body is this text in UTF-8. */
  public static Reply of(int status, String contentType, String body) {
    return new Reply(status, List.of(new Header(CONTENT_TYPE, contentType)), body.getBytes(UTF_8));
  }

  /** Returns the first value of a header. The name is not case-sensitive. */
  public Optional<String> header(String name) {
    return headers.stream()
        .filter(header -> header.name().equalsIgnoreCase(name))
        .map(Header::value)
        .findFirst();
  }

  /** Adds the headers that this response does not have, except for a content type. */
  Reply withDefaultHeaders(List<Header> defaults) {
    List<Header> all = new ArrayList<>(headers);
    for (Header other : defaults) {
      if (header(other.name()).isEmpty() && !other.name().equalsIgnoreCase(CONTENT_TYPE)) {
        all.add(other);
      }
    }
    return new Reply(status, all, body);
  }

  @Override
  public boolean equals(Object other) {
    return other instanceof Reply reply
        && status == reply.status
        && headers.equals(reply.headers)
        && Arrays.equals(body, reply.body);
  }

  @Override
  public int hashCode() {
    return Objects.hash(status, headers, Arrays.hashCode(body));
  }

  @Override
  public final String toString() {
    return "Reply[status=%s, headers=%s, body=%s]"
        .formatted(status, headers, new String(body, UTF_8));
  }
}
