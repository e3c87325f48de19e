package tollkeeper;

import static java.nio.charset.StandardCharsets.ISO_8859_1;
import static java.nio.charset.StandardCharsets.UTF_8;

import java.time.Duration;
import java.util.Arrays;
import java.util.HexFormat;

/** A decoder for the fields of a response. Malformed input causes a {@link TollkeeperException}. */
final class FieldReader {
  private final byte[] bytes;
  private int position;

  FieldReader(Frame frame) {
    bytes = frame.body();
  }

  static void require(boolean condition) {
    if (!condition) {
      throw TollkeeperException.malformed();
    }
  }

  int u8() {
    return (int) integer(1);
  }

  int u16() {
    return (int) integer(2);
  }

  long u32() {
    return integer(4);
  }

  long u64() {
    return integer(8);
  }

  /** Reads a u64, and saturates at {@link Long#MAX_VALUE}. */
  long amount() {
    long value = u64();
    return value < 0 ? Long.MAX_VALUE : value;
  }

  Duration duration() {
    return Duration.ofNanos(amount());
  }

  String name() {
    return new String(raw(u8()), UTF_8);
  }

  String text() {
    return new String(raw(u16()), UTF_8);
  }

  /** Reads one character per byte, which is how Java's HTTP servers write a header's value. */
  String headerValue() {
    return new String(raw(u16()), ISO_8859_1);
  }

  String id() {
    return HexFormat.of().formatHex(raw(16));
  }

  /** Reads a byte in which 1 is allow and 2 is deny. */
  boolean allows() {
    int verdict = u8();
    require(verdict == 1 || verdict == 2);
    return verdict == 1;
  }

  int httpStatus() {
    int status = u16();
    require(status >= 100 && status <= 999);
    return status;
  }

  byte[] raw(long length) {
    int start = position;
    skip(length);
    return Arrays.copyOfRange(bytes, start, position);
  }

  FieldReader skip(long length) {
    require(length <= bytes.length - position);
    position += (int) length;
    return this;
  }

  private long integer(int length) {
    skip(length);
    long value = 0;
    for (int i = 1; i <= length; i++) {
      value = value << 8 | bytes[position - i] & 0xFF;
    }
    return value;
  }
}
