package tollkeeper;

import java.io.EOFException;
import java.io.IOException;
import java.nio.ByteBuffer;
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
  private final ByteBuffer received = ByteBuffer.allocate(RECORD_BYTES_MAX);

  /** The encrypted bytes, whose size is bounded by the number of requests in flight. */
  private ByteBuffer unsent = ByteBuffer.allocate(RECORD_BYTES_MAX);

  private boolean mayHaveRecord;

  TlsTransport(Transport socket, SSLContext context, Address address) throws SSLException {
    this.socket = socket;
    engine = context.createSSLEngine(address.host(), address.port());
    engine.setUseClientMode(true);
    SSLParameters parameters = engine.getSSLParameters();
    parameters.setEndpointIdentificationAlgorithm("HTTPS");
    engine.setSSLParameters(parameters);
    engine.beginHandshake();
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
    advanceHandshake();
    mayHaveRecord = status == Status.OK && received.position() > 0;
    return mayHaveRecord;
  }

  @Override
  public boolean write(ByteBuffer from) throws IOException {
    advanceHandshake();
    from.flip();
    while (from.hasRemaining() && engine.getHandshakeStatus() == HandshakeStatus.NOT_HANDSHAKING) {
      wrap(from);
      advanceHandshake();
    }
    from.compact();
    return socket.write(unsent);
  }

  private void advanceHandshake() throws IOException {
    while (true) {
      switch (engine.getHandshakeStatus()) {
        case NEED_TASK -> engine.getDelegatedTask().run();
        case NEED_WRAP -> wrap(ByteBuffer.allocate(0));
        default -> {
          return;
        }
      }
    }
  }

  private void wrap(ByteBuffer plain) throws IOException {
    unsent = Transport.withSpace(unsent, engine.getSession().getPacketBufferSize());
    if (engine.wrap(plain, unsent).getStatus() != Status.OK) {
      throw new EOFException("the TLS session has ended");
    }
  }
}
