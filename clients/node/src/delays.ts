// Holds delayed requests until they may proceed. The requests share one timer, because Node.js does
// not guarantee the order of separate timers when several are overdue.

import { type Exchange, onEnd, type Upgrade } from "./exchange";

/** The longest delay that Node.js timers support. */
export const TIMER_MS_MAX = 2 ** 31 - 1;

interface Waiter {
  dueAt: number;
  resolve: (hasTurn: boolean) => void;
}

/** A queue that resumes delayed requests in order of their due times. */
export class Delays {
  /** Sorted by `dueAt`, earliest first. */
  private readonly waiters: Waiter[] = [];
  private timer: NodeJS.Timeout | undefined;

  /** Resolves to `true` after `delayMs`, or to `false` as soon as the caller disconnects. */
  wait(delayMs: number, exchange: Exchange | Upgrade | undefined): Promise<boolean> {
    return new Promise((resolve) => {
      const waiter = { dueAt: performance.now() + delayMs, resolve };
      let at = this.waiters.length;
      while ((this.waiters[at - 1]?.dueAt ?? -Infinity) > waiter.dueAt) at -= 1;
      this.waiters.splice(at, 0, waiter);
      if (at === 0) this.wake();
      if (!exchange) return;
      onEnd(exchange, () => {
        const place = this.waiters.indexOf(waiter);
        if (place < 0) return;
        this.waiters.splice(place, 1);
        resolve(false);
        if (place === 0) this.wake();
      });
    });
  }

  /** Resumes the requests that are due. Checks the clock, because a timer can fire early. */
  private readonly wake = (): void => {
    clearTimeout(this.timer);
    const now = performance.now();
    while ((this.waiters[0]?.dueAt ?? Infinity) <= now) this.waiters.shift()?.resolve(true);
    const next = this.waiters[0];
    if (!next) return;
    this.timer = setTimeout(this.wake, Math.min(Math.ceil(next.dueAt - now), TIMER_MS_MAX));
  };
}
