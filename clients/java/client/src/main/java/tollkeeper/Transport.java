package tollkeeper;

import java.io.EOFException;
import java.io.IOException;
import java.nio.ByteBuffer;
import java.nio.channels.SocketChannel;

/** A non-blocking byte stream. All buffers are passed ready for filling. */
interface Transport {
  /** Appends received bytes, and returns whether another call could append more. */
  boolean read(ByteBuffer into) throws IOException;

  /** Removes the bytes that can be sent now, and returns whether the socket's buffer is full. */
  boolean write(ByteBuffer from) throws IOException;

  /** Returns the buffer, or a larger copy if the buffer has less space than this. */
  static ByteBuffer withSpace(ByteBuffer buffer, int bytes) {
    if (buffer.remaining() >= bytes) {
      return buffer;
    }
    return ByteBuffer.allocate(2 * (buffer.position() + bytes)).put(buffer.flip());
  }

  /** A stream without TLS. */
  record Plain(SocketChannel socket) implements Transport {
    @Override
    public boolean read(ByteBuffer into) throws IOException {
      if (socket.read(into) < 0) {
        throw new EOFException("the server closed the connection");
      }
      return false;
    }

    @Override
    public boolean write(ByteBuffer from) throws IOException {
      if (from.position() > 0) {
        socket.write(from.flip());
        from.compact();
      }
      return from.position() > 0;
    }
  }
}
