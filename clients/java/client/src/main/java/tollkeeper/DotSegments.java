package tollkeeper;

import java.util.regex.Pattern;

/**
 * Path segments that routers disagree about. The server resolves {@code .} and {@code ..}, but a
 * router may match them as path variables. Java's routers also ignore a segment's parameters, so
 * {@code ..;x} is a dot segment too, and some routers drop a segment such as {@code ;x}.
 */
final class DotSegments {
  private static final Pattern AMBIGUOUS =
      Pattern.compile("(?i)(?<=/)(?:(?:\\.|%2e){1,2}(?:;[^/]*)?(?=/|$)|;[^/]*(?=/))");

  private DotSegments() {}

  /** Replaces these segments with text, which the server matches as a path variable. */
  static String asText(String path) {
    boolean mayMatch = path.contains("/.") || path.contains("/%2") || path.contains("/;");
    return mayMatch ? AMBIGUOUS.matcher(path).replaceAll("...") : path;
  }
}
