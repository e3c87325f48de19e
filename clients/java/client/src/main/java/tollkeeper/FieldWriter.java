package tollkeeper;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.util.Arrays;

/** An encoder for the fields of a request. */
final class FieldWriter {
  private byte[] bytes = new byte[128];
  private int size;

  FieldWriter u8(int value) {
    return integer(value, 1);
  }

  FieldWriter u16(int value) {
    return integer(value, 2);
  }

  FieldWriter u32(int value) {
    return integer(value, 4);
  }

  FieldWriter u64(long value) {
    return integer(value, 8);
  }

  FieldWriter name(String name) {
    byte[] encoded = name.getBytes(UTF_8);
    return u8(encoded.length).raw(encoded);
  }

  FieldWriter bytes(byte[] value) {
    return u16(value.length).raw(value);
  }

  FieldWriter raw(byte[] value) {
    reserve(value.length);
    System.arraycopy(value, 0, bytes, size, value.length);
    size += value.length;
    return this;
  }

  Frame frame(int op, int flags) {
    return new Frame(op, flags, Arrays.copyOf(bytes, size));
  }

  private FieldWriter integer(long value, int length) {
    reserve(length);
    for (int i = 0; i < length; i++) {
      bytes[size++] = (byte) (value >>> (8 * i));
    }
    return this;
  }

  private void reserve(int more) {
    if (size + more > bytes.length) {
      bytes = Arrays.copyOf(bytes, 2 * (size + more));
    }
  }
}
