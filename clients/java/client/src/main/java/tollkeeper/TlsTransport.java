package tollkeeper;

import java.io.EOFException;
import java.io.IOException;
import java.nio.ByteBuffer;
import java.util.function.Predicate;
import javax.net.ssl.SSLContext;
import javax.net.ssl.SSLEngine;
import javax.net.ssl.SSLEngineResult.HandshakeStatus;
import javax.net.ssl.SSLEngineResult.Status;
import javax.net.ssl.SSLException;
import javax.net.ssl.SSLParameters;

/** A TLS stream that verifies the server's host name. */
final class TlsTransport implements Transport {
  /** The space that {@link #read} needs for the contents of one TLS record. */
  static final int RECORD_BYTES_MAX = 40 * 1024;

  private final Transport socket;
  private final SSLEngine engine;
  private final Predicate<Runnable> offload;
  private final ByteBuffer received = ByteBuffer.allocate(RECORD_BYTES_MAX);

  /** The encrypted bytes, whose size is bounded by the number of requests in flight. */
  private ByteBuffer unsent = ByteBuffer.allocate(RECORD_BYTES_MAX);

  private boolean mayHaveRecord;
  private boolean mustVerifyHost;

  /**
   * Creates a stream for an engine from {@link #startHandshake}. The predicate returns true if it
   * has passed a handshake task to another thread. The stream must not be used until the task ends.
   */
  TlsTransport(Transport socket, SSLEngine engine, Predicate<Runnable> offload) {
    this.socket = socket;
    this.engine = engine;
    this.offload = offload;
    mustVerifyHost = !HostNames.isVerifiedByJdk(engine.getPeerHost());
  }

  /** Creates an engine and generates its keys, which is too slow for the I/O thread. */
  static SSLEngine startHandshake(SSLContext context, Address address) throws SSLException {
    SSLEngine engine = context.createSSLEngine(address.host(), address.port());
    engine.setUseClientMode(true);
    SSLParameters parameters = engine.getSSLParameters();
    parameters.setEndpointIdentificationAlgorithm(
        HostNames.isVerifiedByJdk(address.host()) ? "HTTPS" : "");
    engine.setSSLParameters(parameters);
    engine.beginHandshake();
    return engine;
  }

  @Override
  public boolean read(ByteBuffer into) throws IOException {
    if (!mayHaveRecord) {
      socket.read(received);
    }
    Status status = engine.unwrap(received.flip(), into).getStatus();
    received.compact();
    if (status == Status.CLOSED) {
      throw new EOFException("the server closed the connection");
    }
    if (status == Status.BUFFER_OVERFLOW) {
      throw new IOException("a TLS record is too large");
    }
    if (engine.getHandshakeStatus() == HandshakeStatus.NEED_TASK && offload.test(this::runTasks)) {
      // The next read starts with the engine, so that a closed socket cannot hide a task's failure.
      mayHaveRecord = true;
      return false;
    }
    advanceHandshake();
    if (into.position() > 0) {
      verifyHost();
    }
    mayHaveRecord = status == Status.OK && received.position() > 0;
    return mayHaveRecord;
  }

  @Override
  public boolean write(ByteBuffer from) throws IOException {
    advanceHandshake();
    from.flip();
    while (from.hasRemaining() && engine.getHandshakeStatus() == HandshakeStatus.NOT_HANDSHAKING) {
      verifyHost();
      wrap(from);
      advanceHandshake();
    }
    from.compact();
    return socket.write(unsent);
  }

  /** Verifies a name that the handshake has not verified, before any data is exchanged. */
  private void verifyHost() throws SSLException {
    if (mustVerifyHost) {
      HostNames.verify(engine.getPeerHost(), engine.getSession());
      mustVerifyHost = false;
    }
  }

  private void advanceHandshake() throws IOException {
    while (true) {
      switch (engine.getHandshakeStatus()) {
        case NEED_TASK -> runTasks();
        case NEED_WRAP -> wrap(ByteBuffer.allocate(0));
        default -> {
          return;
        }
      }
    }
  }

  private void runTasks() {
    Runnable task;
    while ((task = engine.getDelegatedTask()) != null) {
      task.run();
    }
  }

  private void wrap(ByteBuffer plain) throws IOException {
    unsent = Transport.withSpace(unsent, engine.getSession().getPacketBufferSize());
    if (engine.wrap(plain, unsent).getStatus() != Status.OK) {
      throw new EOFException("the TLS session has ended");
    }
  }
}
