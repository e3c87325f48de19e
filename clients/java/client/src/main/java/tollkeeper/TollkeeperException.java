package tollkeeper;

/** The failure of a call to Tollkeeper. A denial is not a failure. */
public final class TollkeeperException extends RuntimeException {
  private static final long serialVersionUID = 1;

  /** The category of a failure, which determines who must act. */
  public enum Kind {
    /** No decision arrived. The request may have been charged, and a later call may succeed. */
    UNAVAILABLE,
    /** An attribute or a cost is missing or invalid. Reject the request. */
    INVALID_REQUEST,
    /** The API, class, token or certificate is wrong, or a permission is missing. */
    CONFIGURATION
  }

  private final Kind kind;
  private final int code;

  TollkeeperException(Kind kind, int code, String message, Throwable cause) {
    super(message, cause);
    this.kind = kind;
    this.code = code;
  }

  /** Returns the category of the failure. */
  public Kind kind() {
    return kind;
  }

  /** Returns the protocol's error code, or 0 if the failure is not a server's error response. */
  public int serverCode() {
    return Math.max(code, 0);
  }

  /** Returns one of the {@link ErrorCodes}, or 0. */
  int code() {
    return code;
  }

  TollkeeperException withMessage(String message) {
    return new TollkeeperException(kind, code, message, getCause());
  }

  static TollkeeperException unavailable(String message) {
    return unavailable(0, message);
  }

  static TollkeeperException unavailable(int code, String message) {
    return new TollkeeperException(Kind.UNAVAILABLE, code, message, null);
  }

  static TollkeeperException invalid(String message) {
    return new TollkeeperException(Kind.INVALID_REQUEST, 0, message, null);
  }

  static TollkeeperException malformed() {
    return unavailable("the response is malformed");
  }

  static TollkeeperException closed() {
    return unavailable("the client is closed");
  }

  static TollkeeperException inDoubt(TollkeeperException last) {
    String message = "an earlier attempt may have been charged: " + last.getMessage();
    return unavailable(ErrorCodes.IN_DOUBT, message);
  }
}
