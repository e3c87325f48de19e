package tollkeeper;

import java.io.IOException;
import java.net.SocketAddress;
import java.net.StandardProtocolFamily;
import java.net.StandardSocketOptions;
import java.nio.ByteBuffer;
import java.nio.channels.SelectionKey;
import java.nio.channels.SocketChannel;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Collection;
import java.util.HashMap;
import java.util.Iterator;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Queue;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.TimeUnit;
import java.util.function.BiConsumer;
import javax.net.ssl.SSLEngine;
import javax.net.ssl.SSLException;
import tollkeeper.TollkeeperException.Kind;

/** A multiplexed connection to one node. A connection never retries a request. */
final class Connection {
  private static final long HANDSHAKE_NANOS_MIN = Duration.ofSeconds(1).toNanos();

  /** How long a server may delay its response to a handshake that has a token. */
  private static final long TOKEN_DELAY_NANOS_MAX = Duration.ofSeconds(2).toNanos();

  /** One request. The callback gets either the response or a failure of the connection. */
  static final class Exchange {
    final Frame request;
    BiConsumer<Frame, TollkeeperException> callback;
    boolean isWritten;

    Exchange(Frame request, BiConsumer<Frame, TollkeeperException> callback) {
      this.request = request;
      this.callback = callback;
    }
  }

  /** Fires when the handshake succeeds or fails. */
  final Signal handshakeEnded = new Signal();

  private final Cluster cluster;
  private final Address address;
  private final Executor connector;
  private final EventLoop.Timer handshakeTimer;
  private final Set<Exchange> queue = new LinkedHashSet<>();
  private final Map<Long, Exchange> inFlight = new HashMap<>();
  private final Queue<SocketAddress> candidates = new ArrayDeque<>();
  private Credentials.Snapshot credentials;
  private Signal credentialsCompared;
  private boolean hasStaleCredentials;
  private SSLEngine tls;
  private SocketChannel socket;
  private SelectionKey key;
  private Transport transport;
  private ByteBuffer incoming;
  private ByteBuffer outgoing = ByteBuffer.allocate(4096);
  private long lastCallId;
  private int waitsInFlight;
  private boolean isFlushScheduled;
  private boolean isSuspended;
  private boolean isClosed;
  private Responses.Greeting greeting;
  private long heardAt = System.nanoTime();
  private TollkeeperException failure;
  private long failedAt;

  /** Starts to connect. */
  Connection(Cluster cluster, Node node) {
    this.cluster = cluster;
    address = node.address;
    connector = node.connector;
    cluster.connections.add(this);
    long within = Math.max(cluster.timeoutNanos, HANDSHAKE_NANOS_MIN);
    handshakeTimer =
        cluster.loop.schedule(
            within + (cluster.hasToken ? TOKEN_DELAY_NANOS_MAX : 0),
            () -> close(TollkeeperException.unavailable("the handshake timed out")));
    connector.execute(this::resolve);
  }

  /** Returns the response to HELLO, or null until it has arrived. */
  Responses.Greeting greeting() {
    return greeting;
  }

  /** Returns why the connection stopped accepting requests, or null. */
  TollkeeperException failure() {
    return failure;
  }

  long failedAt() {
    return failedAt;
  }

  long heardAt() {
    return heardAt;
  }

  boolean isClosed() {
    return isClosed;
  }

  boolean hasStaleCredentials() {
    return hasStaleCredentials;
  }

  /** Reads the credentials again, retires the connection if they differ, and fires the signal. */
  Signal compareCredentials() {
    if (credentialsCompared == null) {
      credentialsCompared = new Signal();
      CompletableFuture.supplyAsync(this::reloadCredentials, connector)
          .completeOnTimeout(credentials, cluster.timeoutNanos, TimeUnit.NANOSECONDS)
          .whenComplete((current, error) -> cluster.loop.execute(() -> onReload(current)));
    }
    return credentialsCompared;
  }

  private void onReload(Credentials.Snapshot current) {
    if (current != null && !current.equals(credentials)) {
      hasStaleCredentials = true;
      retire(TollkeeperException.unavailable("the credentials have been rotated"));
    }
    Signal signal = credentialsCompared;
    credentialsCompared = null;
    signal.fire();
  }

  /**
   * Queues a request after the handshake. The server receives requests in this order, except that a
   * WAIT skips the queue, because a WAIT does not count toward the maximum of requests in flight.
   */
  void send(Exchange exchange) {
    if (failure != null) {
      exchange.callback.accept(null, failure);
    } else if (exchange.request.op() == Protocol.WAIT) {
      waitsInFlight++;
      write(exchange);
      scheduleFlush();
    } else {
      queue.add(exchange);
      scheduleFlush();
    }
  }

  /** Removes a request that has not been written. */
  void withdraw(Exchange exchange) {
    queue.remove(exchange);
  }

  /** Rejects queued and new requests, but stays open for the requests in flight. */
  void retire(TollkeeperException reason) {
    if (failure == null) {
      failure = reason;
      failedAt = System.nanoTime();
    }
    if (inFlight.isEmpty()) {
      close(reason);
    } else {
      failAll(queue, reason);
    }
  }

  /** Closes the socket, and fails all requests. */
  void close(TollkeeperException reason) {
    if (isClosed) {
      return;
    }
    isClosed = true;
    if (failure == null) {
      failure = reason;
      failedAt = System.nanoTime();
    }
    handshakeTimer.cancel();
    cluster.connections.remove(this);
    closeSocket();
    failAll(inFlight.values(), reason);
    failAll(queue, reason);
    handshakeEnded.fire();
  }

  private static void failAll(Collection<Exchange> exchanges, TollkeeperException reason) {
    List<Exchange> failed = new ArrayList<>(exchanges);
    exchanges.clear();
    failed.forEach(exchange -> exchange.callback.accept(null, reason));
  }

  private Credentials.Snapshot reloadCredentials() {
    return cluster.credentials.reload(
        problem -> cluster.warnings.warn(Warnings.Topic.NOT_RELOADED, problem));
  }

  /** Reads files and queries DNS, on the connector's thread. */
  private void resolve() {
    try {
      Credentials.Snapshot current = reloadCredentials();
      List<SocketAddress> resolved = address.resolve();
      boolean usesTls = current.tls() != null && !address.isUnix();
      SSLEngine engine = usesTls ? TlsTransport.startHandshake(current.tls(), address) : null;
      cluster.loop.execute(
          () -> {
            credentials = current;
            tls = engine;
            candidates.addAll(resolved);
            connectToNextCandidate();
          });
    } catch (IOException | RuntimeException e) {
      cluster.loop.execute(() -> close(classify(e)));
    }
  }

  private void connectToNextCandidate() {
    if (isClosed) {
      return;
    }
    try {
      closeSocket();
      socket =
          address.isUnix()
              ? SocketChannel.open(StandardProtocolFamily.UNIX)
              : SocketChannel.open().setOption(StandardSocketOptions.TCP_NODELAY, true);
      socket.configureBlocking(false);
      key = cluster.loop.register(socket, this::onReady).interestOps(SelectionKey.OP_CONNECT);
      if (socket.connect(candidates.remove())) {
        sendHello();
      }
    } catch (IOException | RuntimeException e) {
      onError(e);
    }
  }

  private void onReady() {
    if (isClosed || isSuspended) {
      return;
    }
    try {
      if (transport == null) {
        if (socket.finishConnect()) {
          sendHello();
        }
        return;
      }
      boolean hasMore = true;
      while (hasMore && !isClosed) {
        hasMore = transport.read(incoming);
        dispatchFrames();
      }
      scheduleFlush();
    } catch (IOException | RuntimeException e) {
      onError(e);
    }
  }

  private void onError(Exception error) {
    if (transport == null && !candidates.isEmpty()) {
      connectToNextCandidate();
    } else {
      close(classify(error));
    }
  }

  private void sendHello() {
    transport = new Transport.Plain(socket);
    if (tls != null) {
      transport = new TlsTransport(transport, tls, this::offload);
    }
    incoming = ByteBuffer.allocate(Protocol.RESPONSE_BYTES_MAX + TlsTransport.RECORD_BYTES_MAX);
    Frame hello = Requests.hello("tollkeeper-java", credentials.token());
    append(hello.withFlags(Protocol.SUBJECTS | Protocol.MAY_REORDER | Protocol.PERMIT_WAITS));
    scheduleFlush();
  }

  /**
   * Suspends the connection while another thread runs a task of the TLS handshake. In a new JVM,
   * these tasks would stall the calls on all other connections for hundreds of milliseconds.
   */
  private boolean offload(Runnable task) {
    if (greeting != null) {
      return false;
    }
    isSuspended = true;
    key.interestOps(0);
    connector.execute(
        () -> {
          task.run();
          cluster.loop.execute(
              () -> {
                isSuspended = false;
                onReady();
              });
        });
    return true;
  }

  private void dispatchFrames() {
    incoming.flip();
    Frame.Received received;
    while (!isClosed && (received = Frame.read(incoming)) != null) {
      dispatch(received.callId(), received.frame());
    }
    incoming.compact();
  }

  private void dispatch(long callId, Frame frame) {
    if (greeting == null) {
      greeting = Responses.greeting(Responses.expect(Protocol.HELLO, frame));
      handshakeTimer.cancel();
      handshakeEnded.fire();
    } else if (frame.op() == Protocol.GOAWAY) {
      retire(TollkeeperException.unavailable("the node is shutting down"));
    } else if (frame.op() == Protocol.ERROR && callId == 0) {
      // The code is dropped, so that no call mistakes this error for its own response.
      throw TollkeeperException.unavailable(Responses.error(frame).getMessage());
    } else {
      Exchange exchange = inFlight.remove(callId);
      if (exchange != null) {
        heardAt = System.nanoTime();
        if (exchange.request.op() == Protocol.WAIT) {
          waitsInFlight--;
        }
        exchange.callback.accept(frame, null);
      }
      if (failure != null && inFlight.isEmpty()) {
        close(failure);
      }
    }
  }

  private void scheduleFlush() {
    if (!isFlushScheduled) {
      isFlushScheduled = true;
      cluster.loop.beforePoll(this::flush);
    }
  }

  private void flush() {
    isFlushScheduled = false;
    if (isClosed || isSuspended) {
      return;
    }
    Iterator<Exchange> queued = queue.iterator();
    while (queued.hasNext() && inFlight.size() - waitsInFlight < greeting.inFlightMax()) {
      Exchange exchange = queued.next();
      queued.remove();
      write(exchange);
    }
    try {
      boolean isFull = transport.write(outgoing);
      key.interestOps(SelectionKey.OP_READ | (isFull ? SelectionKey.OP_WRITE : 0));
    } catch (IOException | RuntimeException e) {
      close(classify(e));
    }
  }

  private void write(Exchange exchange) {
    exchange.isWritten = true;
    inFlight.put(append(exchange.request), exchange);
  }

  /** Appends a frame to the outgoing bytes, and returns the frame's call id. */
  private long append(Frame frame) {
    outgoing = Transport.withSpace(outgoing, frame.length());
    frame.write(outgoing, ++lastCallId);
    return lastCallId;
  }

  private TollkeeperException classify(Exception error) {
    if (error instanceof TollkeeperException own) {
      return own;
    }
    boolean isRejected = greeting == null && error instanceof SSLException;
    Kind kind = isRejected ? Kind.CONFIGURATION : Kind.UNAVAILABLE;
    return new TollkeeperException(kind, 0, error.toString(), error);
  }

  private void closeSocket() {
    try {
      if (socket != null) {
        socket.close();
      }
    } catch (IOException e) {
      Warnings.log("cannot close the connection to " + address.text() + ": " + e);
    }
  }
}
