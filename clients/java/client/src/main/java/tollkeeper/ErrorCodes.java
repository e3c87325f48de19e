package tollkeeper;

import tollkeeper.TollkeeperException.Kind;

/** The protocol's error codes that the client handles, and negative codes for its own failures. */
final class ErrorCodes {
  static final int NO_RESPONSE = -1;
  static final int FAILED_OPEN = -2;
  static final int IN_DOUBT = -3;

  static final int BAD_FRAME = 0x0101;
  static final int TOO_LARGE = 0x0105;
  static final int TIMED_OUT = 0x0107;
  static final int UNKNOWN_HANDLE = 0x010A;
  static final int STALE_HANDLE = 0x010B;
  static final int BAD_ATTRIBUTE = 0x010C;
  static final int BAD_LIMIT = 0x010D;
  static final int BAD_COST = 0x010E;
  static final int DEADLINE_EXCEEDED = 0x010F;
  static final int UNKNOWN_OUTCOME = 0x0110;
  static final int UNKNOWN_SESSION = 0x0111;
  static final int STALE_SEQUENCE = 0x0112;
  static final int RESERVATION_ENDED = 0x0113;
  static final int UNAUTHENTICATED = 0x0201;
  static final int FORBIDDEN = 0x0202;
  static final int TABLE_FULL = 0x0203;
  static final int OVERLOADED = 0x0204;
  static final int NO_QUORUM = 0x0206;
  static final int NOT_LEADER = 0x0207;
  static final int DISK_FULL = 0x0208;

  private ErrorCodes() {}

  static Kind kind(int code) {
    return switch (code) {
      case TOO_LARGE, BAD_ATTRIBUTE, BAD_LIMIT, BAD_COST -> Kind.INVALID_REQUEST;
      case UNAUTHENTICATED, FORBIDDEN -> Kind.CONFIGURATION;
      case TIMED_OUT -> Kind.UNAVAILABLE;
      default -> code >= BAD_FRAME && code < UNKNOWN_HANDLE ? Kind.CONFIGURATION : Kind.UNAVAILABLE;
    };
  }

  /** Returns whether a request that was sent, and failed with this code, may have been applied. */
  static boolean leavesOutcomeUnknown(int code) {
    boolean isKnown =
        code >= BAD_FRAME && code <= RESERVATION_ENDED
            || code >= UNAUTHENTICATED && code < DISK_FULL;
    return !isKnown || code == UNKNOWN_OUTCOME;
  }
}
