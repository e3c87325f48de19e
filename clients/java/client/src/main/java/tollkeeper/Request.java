package tollkeeper;

import java.util.Collections;
import java.util.HashMap;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;

/**
 * The description of a request to decide. Attributes and meters that the policy does not use are
 * ignored.
 *
 * @param attributes the request's attributes, such as {@code method}, {@code path} and an API key
 * @param costs the units per meter. An omitted meter costs 0, except {@code requests}, which costs
 *     1
 * @param canWait whether a limit may delay the request instead of denying it. The caller must then
 *     wait for {@link Decision#delay}. The check itself waits for a concurrency limit's permit
 */
public record Request(Map<String, String> attributes, Map<String, Long> costs, boolean canWait) {
  /** Copies the maps, and omits entries whose value is null. */
  public Request {
    attributes = withoutNulls(attributes);
    costs = withoutNulls(costs);
  }

  /** Returns a request with these attributes and the default costs. */
  public static Request of(Map<String, String> attributes) {
    return new Request(attributes, Map.of(), false);
  }

  /** Returns an empty builder. */
  public static Builder builder() {
    return new Builder();
  }

  static <V> Map<String, V> withoutNulls(Map<String, V> map) {
    Map<String, V> copy = new HashMap<>(map);
    copy.values().removeIf(Objects::isNull);
    return Collections.unmodifiableMap(copy);
  }

  /** A builder for {@link Request}. */
  public static final class Builder {
    private final Map<String, String> attributes = new HashMap<>();
    private final Map<String, Long> costs = new HashMap<>();
    private boolean canWait;

    private Builder() {}

    /** Sets the HTTP method, and the percent-encoded path without the query string. */
    public Builder route(String method, String path) {
      return attribute("method", method.toUpperCase(Locale.ROOT)).attribute("path", path);
    }

    /** Sets an attribute. A null value is not sent. */
    public Builder attribute(String name, String value) {
      attributes.put(name, value);
      return this;
    }

    /** Sets the cost on a meter, from 0 to 2^53. */
    public Builder cost(String meter, long units) {
      costs.put(meter, units);
      return this;
    }

    /** Lets a limit delay the request. The caller must then wait for {@link Decision#delay}. */
    public Builder canWait() {
      canWait = true;
      return this;
    }

    /** Returns the request. */
    public Request build() {
      return new Request(attributes, costs, canWait);
    }
  }
}
