// Rate-limited logging, so that an outage does not flood the application's log.

const QUIET_MS = 10_000;
const UNKNOWN_METERS_MAX = 64;

type Kind =
  | "passed"
  | "denied"
  | "open"
  | "setup"
  | "invalid"
  | "permit"
  | "report"
  | "settlement"
  | "header"
  | "callback"
  | "credentials";

/** The kinds of warning that mean that requests are getting no decision. */
const OUTAGES: readonly Kind[] = ["passed", "denied", "open", "setup"];

/** A logger that aggregates repeated warnings. */
export class Log {
  /**
   * For each kind logged in the last 10 seconds, the count and latest text of suppressed warnings.
   */
  private readonly quiet = new Map<Kind, { count: number; message: string }>();
  /** The configuration warnings already logged, which would otherwise repeat on every request. */
  readonly toldOnce = new Set<"proxy" | "twice" | "off">();
  private readonly toldMeters = new Set<string>();
  private hasToldOutage = false;
  private hasDecisions = true;

  constructor(
    private readonly api: string,
    private readonly sink: (line: string) => void,
  ) {}

  /**
   * Logs the first warning of a kind immediately, then at most one every 10 seconds with a count.
   */
  warn(kind: Kind, message: string): void {
    if (OUTAGES.includes(kind)) this.hasDecisions = false;
    const held = this.quiet.get(kind);
    if (held) {
      held.count += 1;
      held.message = message;
      return;
    }
    this.write(message, kind);
    this.quiet.set(kind, { count: 0, message });
    const timer = setInterval(() => {
      if (!this.flush(kind)) {
        clearInterval(timer);
        this.quiet.delete(kind);
      } else if (this.hasDecisions) {
        this.decided();
      }
    }, QUIET_MS).unref();
  }

  /** Logs only the first message of each kind. */
  once(kind: "proxy" | "twice" | "off", message: string): void {
    if (!this.toldOnce.has(kind)) this.write(message);
    this.toldOnce.add(kind);
  }

  /** Logs a message without rate limiting. */
  always(message: string): void {
    this.write(message);
  }

  /** Warns, once per meter, that a reservation does not have the meter. */
  unknownMeter(meter: string, known: readonly string[]): void {
    if (this.toldMeters.has(meter) || this.toldMeters.size >= UNKNOWN_METERS_MAX) return;
    this.toldMeters.add(meter);
    const isLast = this.toldMeters.size === UNKNOWN_METERS_MAX;
    const more = isLast ? "; further unknown meters are not logged" : "";
    const reason = `the reservation has only: ${known.join(", ")}`;
    this.write(`the meter \`${meter}\` is not charged, because ${reason}${more}`);
  }

  /** Records that a request got a decision, and logs the recovery if an outage was logged. */
  decided(): void {
    this.hasDecisions = true;
    if (!this.hasToldOutage) return;
    for (const kind of OUTAGES) this.flush(kind);
    this.hasToldOutage = false;
    this.write("decisions are back");
  }

  /** Logs the summaries of all suppressed warnings. */
  close(): void {
    for (const kind of this.quiet.keys()) this.flush(kind);
  }

  private flush(kind: Kind): boolean {
    const held = this.quiet.get(kind);
    if (!held?.count) return false;
    this.write(`${held.message} (${held.count} more since the last such line)`, kind);
    held.count = 0;
    return true;
  }

  private write(message: string, kind?: Kind): void {
    if (kind && OUTAGES.includes(kind)) this.hasToldOutage = true;
    // Escape control characters, because server messages can echo a caller's input.
    const escape = (char: string): string => `\\u{${(char.codePointAt(0) ?? 0).toString(16)}}`;
    const line = `tollkeeper: ${this.api}: ${message}`.replace(/[\p{C}\p{Zl}\p{Zp}]/gu, escape);
    try {
      this.sink(line);
    } catch {
      console.warn(line);
    }
  }
}
