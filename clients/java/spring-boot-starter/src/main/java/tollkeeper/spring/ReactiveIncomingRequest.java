package tollkeeper.spring;

import jakarta.servlet.ServletRequest;
import java.net.InetSocketAddress;
import java.net.URI;
import java.util.List;
import java.util.Map;
import org.springframework.http.HttpHeaders;
import org.springframework.http.server.reactive.ServerHttpRequest;
import org.springframework.http.server.reactive.ServerHttpRequestDecorator;
import org.springframework.util.ClassUtils;
import org.springframework.web.server.ServerWebExchange;
import tollkeeper.IncomingRequest;

/** The adapter from a WebFlux exchange to {@link IncomingRequest}. */
record ReactiveIncomingRequest(ServerWebExchange exchange) implements IncomingRequest {
  private static final boolean HAS_SERVLETS =
      ClassUtils.isPresent(
          "jakarta.servlet.ServletRequest", ReactiveIncomingRequest.class.getClassLoader());

  @Override
  public String method() {
    return exchange.getRequest().getMethod().name();
  }

  @Override
  public String path() {
    return exchange.getRequest().getPath().pathWithinApplication().value();
  }

  @Override
  public String query() {
    return exchange.getRequest().getURI().getRawQuery();
  }

  @Override
  public String host() {
    URI uri = exchange.getRequest().getURI();
    // A URI has no host if the name contains an underscore.
    return uri.getHost() != null ? uri.getHost() : uri.getRawAuthority();
  }

  @Override
  public String remoteAddress() {
    InetSocketAddress address = exchange.getRequest().getRemoteAddress();
    if (address == null) {
      return null;
    }
    return address.isUnresolved() ? address.getHostString() : address.getAddress().getHostAddress();
  }

  @Override
  public boolean isFromTrustedProxy() {
    return HAS_SERVLETS && ServletContainer.isFromTrustedProxy(exchange.getRequest());
  }

  /** Avoids {@code HttpHeaders.get}, whose signature differs between Spring 6 and 7. */
  @Override
  public List<String> headers(String name) {
    HttpHeaders headers = exchange.getRequest().getHeaders();
    if (headers.getFirst(name) != null) {
      for (Map.Entry<String, List<String>> header : headers.headerSet()) {
        if (header.getKey().equalsIgnoreCase(name)) {
          return header.getValue();
        }
      }
    }
    return List.of();
  }

  @Override
  public Object attribute(String name) {
    return exchange.getAttribute(name);
  }

  @Override
  public void setAttribute(String name, Object value) {
    exchange.getAttributes().put(name, value);
  }

  /** The code for WebFlux on Tomcat, which is loaded only if the Servlet API is present. */
  private static final class ServletContainer {
    static boolean isFromTrustedProxy(ServerHttpRequest request) {
      try {
        Object own = ServerHttpRequestDecorator.getNativeRequest(request);
        return own instanceof ServletRequest servlet
            && Boolean.TRUE.equals(servlet.getAttribute(TOMCAT_FORWARDED_ATTRIBUTE));
      } catch (IllegalArgumentException | IllegalStateException e) {
        // A mock has no native request.
        return false;
      }
    }
  }
}
