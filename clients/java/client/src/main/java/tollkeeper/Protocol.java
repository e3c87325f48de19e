package tollkeeper;

import java.time.Duration;

/** The ops, flags and maximum sizes of protocol/SPEC.md. */
final class Protocol {
  static final int HELLO = 0x0001;
  static final int PING = 0x0002;
  static final int PREPARE = 0x0004;
  static final int CHECK = 0x0010;
  static final int CHECK_INLINE = 0x0011;
  static final int PEEK = 0x0012;
  static final int SET = 0x0014;
  static final int ADJUST = 0x0016;
  static final int REPORT = 0x001A;
  static final int USAGE = 0x001B;
  static final int RELEASE = 0x0020;
  static final int RENEW = 0x0021;
  static final int SETTLE = 0x0022;
  static final int RESERVE = 0x0025;
  static final int PROLONG = 0x0026;
  static final int CANCEL = 0x0027;
  static final int SESSION = 0x0028;
  static final int WAIT = 0x0029;
  static final int RESPONSE = 0x8000;
  static final int GOAWAY = 0x8003;
  static final int ERROR = 0xFFFF;

  // Flags of HELLO.
  static final int PERMIT_WAITS = 0x1000;
  static final int MAY_REORDER = 0x2000;
  static final int SUBJECTS = 0x4000;
  static final int RETRIES = 0x8000;

  // Flags of other requests.
  static final int NUMBERS = 0x0001;
  static final int RENDERED = 0x0002;
  static final int DEADLINE = 0x0004;
  static final int REQUEST_ID = 0x0008;
  static final int NO_FORWARD = 0x0080;
  static final int CHARGED_AT = 0x0100;
  static final int TRAILER = 0x0200;
  static final int ONLY = 0x0400;
  static final int RESUMED = 0x0800;
  static final int MAY_FORGET_ID = 0x1000;
  static final int CAN_WAIT = 0x2000;
  static final int LONG_VALUES = 0x4000;
  static final int LAST_TRY = 0x8000;

  // Flags of responses.
  static final int UNMATCHED = 0x0100;
  static final int FAILED_OPEN = 0x0200;
  static final int PERMIT = 0x0800;
  static final int RESERVATION = 0x1000;
  static final int WAITING = 0x2000;
  static final int SUBJECT = 0x4000;

  static final int NO_LIMIT = 0xFFFF;
  static final int HEADER_BYTES = 16;
  static final int RESPONSE_BYTES_MAX = 262_144;
  static final int NAME_BYTES_MAX = 64;
  static final int TOKEN_BYTES_MAX = 2048;
  static final int VALUE_BYTES_MAX = 1024;
  static final int PART_BYTES_MAX = 8192;
  static final int INLINE_KEY_BYTES_MAX = 512;
  static final int REQUEST_ID_BYTES_MAX = 255;
  static final int SLOTS_MAX = 32;
  static final int METERS_MAX = 16;
  static final int HEADERS_MAX = 64;
  static final int IN_FLIGHT_MAX = 256;
  static final int SESSION_WINDOW_MAX = 1024;
  static final long COST_MAX = 1L << 53;
  static final Duration DURATION_MIN = Duration.ofMillis(1);
  static final Duration WINDOW_MAX = Duration.ofDays(366);
  static final Duration LEASE_MAX = Duration.ofHours(12);

  private Protocol() {}
}
