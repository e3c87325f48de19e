package tollkeeper.spring;

import io.netty.channel.Channel;
import io.netty.handler.codec.http.websocketx.WebSocketFrameEncoder;
import java.util.concurrent.atomic.AtomicReference;
import org.springframework.http.server.reactive.ServerHttpResponse;
import org.springframework.http.server.reactive.ServerHttpResponseDecorator;
import org.springframework.util.ClassUtils;
import reactor.core.publisher.Mono;
import reactor.core.scheduler.Schedulers;
import reactor.netty.http.server.HttpServerResponse;

/**
 * A request's connection or HTTP/2 stream. WebFlux does not expose its state, so this class asks
 * Reactor Netty. With any other server, the state is unknown.
 */
class CallerConnection {
  private static final CallerConnection UNKNOWN = new CallerConnection();
  private static final boolean HAS_NETTY =
      ClassUtils.isPresent(
          "reactor.netty.http.server.HttpServerResponse", CallerConnection.class.getClassLoader());

  static CallerConnection find(ServerHttpResponse response) {
    return HAS_NETTY ? Netty.fromResponse(response) : UNKNOWN;
  }

  boolean isKnownToBeOpen() {
    return false;
  }

  /** Returns whether the connection has been upgraded to a WebSocket. */
  boolean isWebSocket() {
    return false;
  }

  /** Runs the action as soon as the connection is not known to be open. */
  void onClose(Runnable action) {
    action.run();
  }

  /** Subscribes to the handler on the connection's thread. */
  Mono<Void> onEventLoop(Mono<Void> handler) {
    return handler;
  }

  /** The only class that needs Reactor Netty, which is an optional dependency. */
  private static final class Netty extends CallerConnection {
    private final Channel channel;

    private Netty(Channel channel) {
      this.channel = channel;
    }

    static CallerConnection fromResponse(ServerHttpResponse response) {
      Object nativeResponse;
      try {
        nativeResponse = ServerHttpResponseDecorator.getNativeResponse(response);
      } catch (IllegalArgumentException | IllegalStateException e) {
        // A mock has no native response.
        return UNKNOWN;
      }
      var channel = new AtomicReference<Channel>();
      if (nativeResponse instanceof HttpServerResponse netty) {
        netty.withConnection(connection -> channel.set(connection.channel()));
      }
      return channel.get() == null ? UNKNOWN : new Netty(channel.get());
    }

    @Override
    boolean isKnownToBeOpen() {
      return channel.isActive();
    }

    @Override
    boolean isWebSocket() {
      return channel.pipeline().get(WebSocketFrameEncoder.class) != null;
    }

    @Override
    void onClose(Runnable action) {
      channel.closeFuture().addListener(closed -> action.run());
    }

    @Override
    Mono<Void> onEventLoop(Mono<Void> handler) {
      return handler.subscribeOn(Schedulers.fromExecutor(channel.eventLoop()));
    }
  }
}
