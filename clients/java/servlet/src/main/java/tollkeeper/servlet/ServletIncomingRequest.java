package tollkeeper.servlet;

import static java.nio.charset.StandardCharsets.UTF_8;

import jakarta.servlet.http.HttpServletRequest;
import java.net.URLEncoder;
import java.util.Collections;
import java.util.Enumeration;
import java.util.List;
import java.util.Objects;
import tollkeeper.IncomingRequest;

/** The adapter from a servlet request to {@link IncomingRequest}. */
record ServletIncomingRequest(HttpServletRequest request) implements IncomingRequest {
  @Override
  public String method() {
    return request.getMethod();
  }

  @Override
  public String path() {
    String uri = request.getRequestURI();
    String context = request.getContextPath();
    // The two differ in their spelling if the container has normalized only the context path.
    return uri.startsWith(context + "/") ? uri.substring(context.length()) : resolvedPath();
  }

  /** Returns the container's path, because a dot segment can leave and reenter the context. */
  @Override
  public String resolvedPath() {
    String decoded = request.getServletPath() + Objects.toString(request.getPathInfo(), "");
    return URLEncoder.encode(decoded, UTF_8).replace("+", "%20").replace("%2F", "/");
  }

  @Override
  public String query() {
    return request.getQueryString();
  }

  @Override
  public String host() {
    return request.getServerName();
  }

  @Override
  public String remoteAddress() {
    return request.getRemoteAddr();
  }

  @Override
  public List<String> headers(String name) {
    Enumeration<String> values = request.getHeaders(name);
    return values == null ? List.of() : Collections.list(values);
  }

  @Override
  public Object attribute(String name) {
    return request.getAttribute(name);
  }

  @Override
  public void setAttribute(String name, Object value) {
    request.setAttribute(name, value);
  }
}
