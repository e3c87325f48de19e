package tollkeeper;

import java.util.List;

/** A web framework's request, as {@link HttpLimiter} reads it. */
public interface IncomingRequest {
  /** The servlet attribute that Tomcat sets if a trusted proxy sent the request. */
  String TOMCAT_FORWARDED_ATTRIBUTE = "org.apache.tomcat.request.forwarded";

  /** Returns the HTTP method. */
  String method();

  /** Returns the path as the caller sent it, without the context path and the query string. */
  String path();

  /** Returns the percent-encoded path to check if {@link #path} has harmless dot segments. */
  default String resolvedPath() {
    return path();
  }

  /** Returns the query string without decoding it, or null. */
  String query();

  /** Returns the host that the application sees, or null. */
  String host();

  /** Returns the caller's IP address, or null. */
  String remoteAddress();

  /** Returns whether a trusted proxy sent the request, according to Tomcat's RemoteIpValve. */
  default boolean isFromTrustedProxy() {
    return Boolean.TRUE.equals(attribute(TOMCAT_FORWARDED_ATTRIBUTE));
  }

  /** Returns all values of a header, with one character per byte. */
  List<String> headers(String name);

  /** Returns an object that is stored with the request, or null. */
  Object attribute(String name);

  /** Stores an object with the request. */
  void setAttribute(String name, Object value);
}
