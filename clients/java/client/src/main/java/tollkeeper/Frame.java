package tollkeeper;

import java.nio.ByteBuffer;
import java.nio.ByteOrder;

/** A protocol message, without its length and call id. */
record Frame(int op, int flags, byte[] body) {
  /** A frame that has been read, and the call that the frame belongs to. */
  record Received(long callId, Frame frame) {}

  Frame withFlags(int more) {
    return new Frame(op, flags | more, body);
  }

  int length() {
    return Protocol.HEADER_BYTES + body.length;
  }

  void write(ByteBuffer to, long callId) {
    to.order(ByteOrder.LITTLE_ENDIAN).putInt(length());
    to.putShort((short) op).putShort((short) flags).putLong(callId).put(body);
  }

  /** Consumes one frame, or returns null if the buffer does not hold a whole frame yet. */
  static Received read(ByteBuffer from) {
    if (from.remaining() < Integer.BYTES) {
      return null;
    }
    int length = from.order(ByteOrder.LITTLE_ENDIAN).getInt(from.position());
    if (length < Protocol.HEADER_BYTES || length > Protocol.RESPONSE_BYTES_MAX) {
      throw TollkeeperException.malformed();
    }
    if (from.remaining() < length) {
      return null;
    }
    from.getInt();
    int op = Short.toUnsignedInt(from.getShort());
    int flags = Short.toUnsignedInt(from.getShort());
    long callId = from.getLong();
    byte[] body = new byte[length - Protocol.HEADER_BYTES];
    from.get(body);
    return new Received(callId, new Frame(op, flags, body));
  }
}
