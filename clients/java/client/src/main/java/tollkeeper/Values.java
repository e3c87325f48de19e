package tollkeeper;

import static java.nio.charset.StandardCharsets.ISO_8859_1;
import static java.nio.charset.StandardCharsets.UTF_8;

import java.util.HashMap;
import java.util.Map;

/**
 * The values for a handle's slots.
 *
 * @param attributes the values that the application supplies
 * @param parts the parts of an HTTP request, such as {@code @cookie}, with one character per byte
 * @param pathMayHideLimit whether the request must be rejected if the policy reads the path
 */
record Values(Map<String, String> attributes, Map<String, String> parts, boolean pathMayHideLimit) {
  private static final byte[] UNREADABLE = "(unreadable value)".getBytes(UTF_8);

  Values(Map<String, String> attributes) {
    this(attributes, Map.of(), false);
  }

  Values with(String attribute, String value) {
    Map<String, String> changed = new HashMap<>(attributes);
    changed.put(attribute, value);
    return new Values(changed, parts, pathMayHideLimit);
  }

  Values withStatus(int status) {
    return with("status", Integer.toString(status));
  }

  /** Returns the encoded value of a slot, or null if there is none. */
  byte[] encode(String slot) {
    if (pathMayHideLimit && slot.equals("path")) {
      throw TollkeeperException.invalid("a dot segment in the path may hide a limit");
    }
    String attribute = attributes.get(slot);
    if (attribute == null) {
      String part = parts.get(slot);
      if (part == null) {
        return null;
      }
      return part.length() > Protocol.PART_BYTES_MAX ? UNREADABLE : part.getBytes(ISO_8859_1);
    }
    byte[] value = attribute.getBytes(UTF_8);
    int max = slot.startsWith("@") ? Protocol.PART_BYTES_MAX : Protocol.VALUE_BYTES_MAX;
    if (value.length > max) {
      throw TollkeeperException.invalid(
          slot + " may have " + max + " bytes, but has " + value.length);
    }
    return value;
  }
}
