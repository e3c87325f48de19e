// Keeps the settlements and cancellations that got no answer, and sends them again, one at a time.
// A repeat never charges twice, because the server ends a reservation only once.

import type { ReservationState } from "./answers";
import { messageOf, TollkeeperError } from "./errors";
import type { Log } from "./log";

const PENDING_MAX = 10_000;
/**
 * The longest life of a reservation, and the time for a late settlement. Only the server knows when
 * a lease ends.
 */
const PENDING_MS_MAX = (12 * 60 + 10) * 60_000;
const PAUSE_MS = 250;

export interface Settlement {
  send: () => Promise<ReservationState>;
  /** What an operator needs to make up for it. */
  text: string;
  beganAt: number;
}

export class Settlements {
  /** The next to send is first. */
  private readonly pending = new Set<Settlement>();
  private sending: Promise<void> | undefined;
  private isClosed = false;

  constructor(private readonly log: Log) {}

  get isEmpty(): boolean {
    return this.pending.size === 0;
  }

  /** Sends a settlement for its caller. If no answer comes, it rejects and keeps the settlement. */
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

  /** Waits until none is pending, or the time is over. */
  async wait(timeoutMs: number): Promise<void> {
    let timer: NodeJS.Timeout | undefined;
    const timeout = new Promise((resolve) => (timer = setTimeout(resolve, timeoutMs)));
    await Promise.race([this.sending, timeout]);
    clearTimeout(timer);
  }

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
    // The loop also visits what is added meanwhile.
    for (const settlement of this.pending) {
      await this.sendAgain(settlement);
      if (!this.pending.delete(settlement)) continue;
      // It goes to the end, so that one which always fails does not hold up the others.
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

export function isUnanswered(error: unknown): boolean {
  return error instanceof TollkeeperError && error.kind === "unavailable";
}

/** It does not keep the process alive, because an outage can last for hours. */
function pause(): Promise<void> {
  return new Promise((resolve) => setTimeout(resolve, PAUSE_MS).unref());
}
