package tollkeeper;

/** The treatment of a request that gets no decision. */
public enum WhenUnavailable {
  /** Fail open. */
  ALLOW,
  /** Fail closed. */
  DENY
}
