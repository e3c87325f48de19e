// Retries unanswered settlements and cancellations in the background, one at a time. A retry never
// charges twice, because the server closes a reservation only once.

import type { ReservationState } from "./answers";
import { messageOf, TollkeeperError } from "./errors";
import type { Log } from "./log";

const PENDING_MAX = 10_000;
/**
 * How long to keep retrying: a reservation's maximum lifetime, plus the grace period for late
 * settlements. Only the server knows when a lease actually expires.
 */
const PENDING_MS_MAX = (12 * 60 + 10) * 60_000;
const PAUSE_MS = 250;

/** A request to settle or cancel a reservation. */
export interface Settlement {
  send: () => Promise<ReservationState>;
  /** The details that an operator needs to apply the settlement manually. */
  text: string;
  beganAt: number;
}

/** The retry queue for settlements that got no response. */
export class Settlements {
  /** In retry order. */
  private readonly pending = new Set<Settlement>();
  private sending: Promise<void> | undefined;
  private isClosed = false;

  constructor(private readonly log: Log) {}

  /** Whether no settlement is awaiting a retry. */
  get isEmpty(): boolean {
    return this.pending.size === 0;
  }

  /** Sends a settlement. If there is no response, queues the settlement for retry and rejects. */
  async send(settlement: Settlement): Promise<ReservationState> {
    try {
      const state = await settlement.send();
      this.pending.delete(settlement);
      return state;
    } catch (error) {
      if (isUnanswered(error)) this.keep(settlement, messageOf(error));
      throw error;
    }
  }

  /** Waits until no settlement is pending, or until `timeoutMs` has elapsed. */
  async wait(timeoutMs: number): Promise<void> {
    const timeout = Promise.withResolvers();
    const timer = setTimeout(timeout.resolve, timeoutMs);
    await Promise.race([this.sending, timeout.promise]);
    clearTimeout(timer);
  }

  /** Stops retrying, and logs each pending settlement. */
  close(): void {
    this.isClosed = true;
    for (const settlement of this.pending) this.giveUp(settlement, "the client is closed");
  }

  private keep(settlement: Settlement, reason: string): void {
    if (this.pending.has(settlement)) return;
    if (this.isClosed) {
      this.giveUp(settlement, "the client is closed");
    } else if (this.pending.size >= PENDING_MAX) {
      this.giveUp(settlement, `${PENDING_MAX} settlements are pending already`);
    } else {
      const text = "a settlement got no answer, so the client keeps trying";
      this.log.warn("settlement", `${text}: ${reason}`);
      this.pending.add(settlement);
      this.sending ??= this.sendAll();
    }
  }

  private async sendAll(): Promise<void> {
    process.on("exit", this.handleExit);
    await pause();
    // Iterating a `Set` also visits settlements that are added during the loop.
    for (const settlement of this.pending) {
      await this.sendAgain(settlement);
      if (!this.pending.delete(settlement)) continue;
      // Requeue at the back, so that a settlement that always fails does not block the others.
      this.pending.add(settlement);
      await pause();
    }
    process.off("exit", this.handleExit);
    this.sending = undefined;
  }

  private async sendAgain(settlement: Settlement): Promise<void> {
    if (performance.now() - settlement.beganAt >= PENDING_MS_MAX) {
      this.giveUp(settlement, "no server answered in time");
      return;
    }
    try {
      const state = await settlement.send();
      if (this.pending.delete(settlement) && state === "unknown") {
        const reason =
          "either an earlier try has counted, or the server has forgotten the reservation";
        this.giveUp(settlement, reason);
      }
    } catch (error) {
      if (!isUnanswered(error)) this.giveUp(settlement, messageOf(error));
    }
  }

  private giveUp(settlement: Settlement, reason: string): void {
    this.pending.delete(settlement);
    this.log.always(`stopped sending \`${settlement.text}\`, which may have counted: ${reason}`);
  }

  private readonly handleExit = (): void => {
    for (const settlement of this.pending) this.giveUp(settlement, "the process ends");
  };
}

/** Returns whether `error` is an `unavailable` error, after which a settlement is retried. */
export function isUnanswered(error: unknown): boolean {
  return error instanceof TollkeeperError && error.kind === "unavailable";
}

/** Waits between retries without keeping the process alive, because an outage can last hours. */
function pause(): Promise<void> {
  return new Promise((resolve) => setTimeout(resolve, PAUSE_MS).unref());
}
