// The client's error type and the protocol's error codes.

/**
 * The category of a failure, which indicates who must act.
 *
 * - `unavailable`: no decision was received. The call may or may not have been counted.
 * - `invalid`: an attribute or cost of this call is missing or invalid.
 * - `setup`: the API, class, token or certificate is wrong, or a permission is missing.
 */
export type ErrorKind = "unavailable" | "invalid" | "setup";

/** The error raised when a call fails. A denial is not an error. */
export class TollkeeperError extends Error {
  override readonly name = "TollkeeperError";

  constructor(
    /** The category of the failure. */
    readonly kind: ErrorKind,
    message: string,
    /** Whether the request may proceed anyway, because `when_unavailable` says to fail open. */
    readonly allowed = false,
  ) {
    super(message);
  }
}

/** The error codes that the client distinguishes (SPEC.md, section 7). */
export const Code = {
  /** Not a protocol code: the client or the server does not trust its peer's certificate. */
  untrusted: -1,
  unsupportedVersion: 0x0102,
  tooLarge: 0x0105,
  tooManyItems: 0x0106,
  unknownApi: 0x0108,
  unknownClass: 0x0109,
  unknownHandle: 0x010a,
  staleHandle: 0x010b,
  badAttribute: 0x010c,
  badLimit: 0x010d,
  badCost: 0x010e,
  deadlineExceeded: 0x010f,
  unknownOutcome: 0x0110,
  unknownSession: 0x0111,
  staleSequence: 0x0112,
  unauthenticated: 0x0201,
  forbidden: 0x0202,
  overloaded: 0x0204,
  shuttingDown: 0x0205,
  noQuorum: 0x0206,
  notLeader: 0x0207,
  internal: 0x0301,
} as const;

/** Returns whether `code` means that the node cannot get a decision through the Raft log. */
export function cannotDecide(code: number): boolean {
  return code === Code.noQuorum || code === Code.overloaded || code === Code.unknownOutcome;
}

/** Maps a protocol error code to an `ErrorKind`. */
export function kindOf(code: number): ErrorKind {
  switch (code) {
    case Code.tooLarge:
    case Code.tooManyItems:
    case Code.badAttribute:
    case Code.badLimit:
    case Code.badCost:
      return "invalid";
    case Code.unsupportedVersion:
    case Code.unknownApi:
    case Code.unknownClass:
    case Code.unauthenticated:
    case Code.forbidden:
      return "setup";
    default:
      return "unavailable";
  }
}

/** Returns a message for any thrown value. */
export function messageOf(error: unknown): string {
  return error instanceof Error ? error.message || error.name : String(error);
}
