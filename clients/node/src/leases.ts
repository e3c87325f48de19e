// What a decision can leave in the caller's hands: a permit or a reservation.

import * as answers from "./answers";
import type { Calls } from "./calls";
import * as requests from "./requests";
import { isUnanswered, type Settlement } from "./settlements";
import { amount, type Amounts, lease } from "./values";
import { Op, type Reader } from "./wire";

/** The units that an allowed check holds of concurrency limits, until its lease ends. */
export class Permit {
  /** The length of the lease when it was granted or last renewed. */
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

  /** Gives the units back. The result is false if the permit was no longer held. */
  async release(): Promise<boolean> {
    return (await change(this.calls, Op.release, answers.held, this.id)) > 0;
  }

  /** Starts the lease again. The result is false if the permit was no longer held. */
  async renew(leaseMs?: number): Promise<boolean> {
    const nanoseconds = await change(this.calls, Op.renew, answers.held, this.id, lease(leaseMs));
    this.expiresAfterMs = nanoseconds / 1e6;
    return nanoseconds > 0;
  }
}

export interface ReserveOptions {
  /** The lowest totals that you accept. A meter without one gets all or nothing. */
  atLeast?: Amounts | undefined;
  /** The default is 10 minutes, and for `prolong` the lease that was reserved with. */
  leaseMs?: number | undefined;
}

/**
 * Units that are set aside until their real cost is known. If no limit applied, the server keeps
 * nothing: then everything is granted, and the methods send nothing.
 *
 * If `settle` or `cancel` rejects as `unavailable`, the client keeps trying in the background. Only
 * the first of them counts: a later call repeats it.
 */
export class Reservation {
  /** The total that is reserved of each meter. */
  readonly granted: Record<string, number>;
  /** The length of the lease when it was granted or last prolonged. */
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

  /** Starts the lease again, and asks for higher totals. `open` means that `granted` has them. */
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

  /** Ends the reservation with the real costs. A meter that is not named costs what it reserved. */
  async settle(costs?: Amounts): Promise<answers.ReservationState> {
    this.logUnknownMeters(costs);
    return this.end(Op.settle, this.amounts(costs));
  }

  /** Ends the reservation, and gives its units back. */
  cancel(): Promise<answers.ReservationState> {
    return this.end(Op.cancel);
  }

  /** @internal */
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
      // A refusal has changed nothing, so the caller may end the reservation in another way.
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
