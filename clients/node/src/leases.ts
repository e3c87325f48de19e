// Permits and reservations, which expire unless they are renewed.

import * as answers from "./answers";
import type { Calls } from "./calls";
import * as requests from "./requests";
import { isUnanswered, type Settlement } from "./settlements";
import { amount, type Amounts, lease } from "./values";
import { Op, type Reader } from "./wire";

/**
 * The units of concurrency limits that an allowed check holds, until the permit is released or its
 * lease expires.
 */
export class Permit {
  /** The lease duration, as of when the permit was granted or last renewed. */
  expiresAfterMs: number;
  private readonly id: Uint8Array;

  /** @internal */
  constructor(
    private readonly calls: Calls,
    granted: answers.Lease,
  ) {
    this.id = granted.id;
    this.expiresAfterMs = granted.expiresAfterMs;
  }

  /** Releases the permit's units. Resolves to `false` if the permit was no longer held. */
  release(): Promise<boolean> {
    return this.calls.release(this.id);
  }

  /**
   * Restarts the lease. Resolves to `false` if the permit was no longer held.
   *
   * @param leaseMs - The new lease duration, from 1 ms to 366 days. Defaults to the lease duration
   * that the permit was granted with.
   */
  async renew(leaseMs?: number): Promise<boolean> {
    const nanoseconds = await change(this.calls, Op.renew, answers.held, this.id, lease(leaseMs));
    this.expiresAfterMs = nanoseconds / 1e6;
    return nanoseconds > 0;
  }
}

/** Options for `Client.reserve` and `Reservation.prolong`. */
export interface ReserveOptions {
  /**
   * The minimum acceptable total per meter. A meter with no minimum is granted in full or not at
   * all.
   */
  atLeast?: Amounts | undefined;
  /**
   * The lease duration, from 1 ms to 12 hours. Defaults to 10 minutes for `reserve`, and to the
   * reservation's original lease duration for `prolong`.
   */
  leaseMs?: number | undefined;
}

/**
 * Units that are set aside until the actual cost is known.
 *
 * If no limit applied, the server stores no reservation: every amount is granted, and the methods
 * send no requests.
 *
 * If `settle` or `cancel` rejects with an `unavailable` error, the client keeps retrying in the
 * background. Only the first call to either method counts; a later call resends the first.
 */
export class Reservation {
  /** The total reserved per meter. */
  readonly granted: Record<string, number>;
  /** The lease duration, as of when the reservation was granted or last extended. */
  expiresAfterMs: number;
  private readonly id: Uint8Array | undefined;
  private ending: Settlement | undefined;

  /** @internal */
  constructor(
    private readonly calls: Calls,
    { handle, reservation }: answers.Verdict,
    costs: Amounts | undefined,
  ) {
    const total = (meter: string, at: number): number =>
      reservation?.granted[at] ?? amount(costs, meter) ?? (meter === "requests" ? 1 : 0);
    this.granted = Object.fromEntries(handle.meters.map((name, at) => [name, total(name, at)]));
    this.id = reservation?.id;
    this.expiresAfterMs = reservation?.expiresAfterMs ?? Infinity;
  }

  /**
   * Extends the reservation: restarts the lease, and optionally requests higher totals.
   *
   * @returns The reservation's state. If the state is `open`, `granted` holds the new totals.
   */
  async prolong(totals?: Amounts, options?: ReserveOptions): Promise<answers.ReservationState> {
    this.logUnknownMeters(totals, options?.atLeast);
    const leaseMs = lease(options?.leaseMs);
    const amounts = this.amounts(totals).map((total) => ({
      ...total,
      atLeast: amount(options?.atLeast, total.meter) ?? total.amount,
    }));
    const { state, expiresAfterMs, granted } = this.id
      ? await change(this.calls, Op.prolong, answers.changed, this.id, leaseMs, amounts)
      : { state: "open" as const, expiresAfterMs: Infinity, granted: amounts.map((a) => a.amount) };
    this.expiresAfterMs = expiresAfterMs;
    amounts.forEach(({ meter }, at) => {
      this.granted[meter] = Math.max(this.granted[meter] ?? 0, granted[at] ?? 0);
    });
    return state;
  }

  /**
   * Finalizes the reservation with the actual costs. An omitted meter is charged its reserved
   * amount.
   */
  async settle(costs?: Amounts): Promise<answers.ReservationState> {
    this.logUnknownMeters(costs);
    return this.end(Op.settle, this.amounts(costs));
  }

  /** Cancels the reservation and refunds its units. */
  cancel(): Promise<answers.ReservationState> {
    return this.end(Op.cancel);
  }

  /**
   * Logs a warning for each meter that the reservation does not have.
   *
   * @internal
   */
  logUnknownMeters(costs: Amounts | undefined, atLeast?: Amounts): void {
    if (!this.id) return;
    const known = Object.keys(this.granted);
    for (const meter of Object.keys({ ...costs, ...atLeast })) {
      if (!known.includes(meter)) this.calls.log.unknownMeter(meter, known);
    }
  }

  private async end(op: number, amounts?: requests.Amount[]): Promise<answers.ReservationState> {
    const { calls, id } = this;
    if (!id) return "closed";

    const verb = amounts ? "settle" : "cancel";
    const costs = (amounts ?? []).map((cost) => ` --cost ${cost.meter}=${cost.amount}`);
    const isFirst = !this.ending;
    this.ending ??= {
      send: async () => (await change(calls, op, answers.changed, id, undefined, amounts)).state,
      text: `${verb} ${Buffer.from(id).toString("hex")}${costs.join("")}`,
      beganAt: performance.now(),
    };

    try {
      return await calls.settlements.send(this.ending);
    } catch (error) {
      // A rejected request had no effect, so the caller may still settle or cancel differently.
      if (isFirst && !isUnanswered(error)) this.ending = undefined;
      throw error;
    }
  }

  private amounts(given: Amounts | undefined): requests.Amount[] {
    return Object.keys(this.granted).flatMap((meter) => {
      const units = amount(given, meter);
      return units === undefined ? [] : [{ meter, amount: units }];
    });
  }
}

function change<T>(
  calls: Calls,
  op: number,
  read: (body: Reader) => T,
  ...fields: [id: Uint8Array, leaseMs?: number | undefined, amounts?: requests.Amount[] | undefined]
): Promise<T> {
  return calls.change({
    op,
    read,
    write: (out) => {
      requests.change(out, ...fields);
    },
  });
}
