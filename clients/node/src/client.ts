// The public client API.

import { adjustment, type AdjustOptions } from "./adjustments";
import type { Usage, Verdict } from "./answers";
import { Calls, type Question } from "./calls";
import { type Decision, decision } from "./decision";
import { Permit, Reservation, type ReserveOptions } from "./leases";
import { type ClientOptions, settle } from "./settings";
import { type Amounts, type Attributes, lease, type Lookup, own } from "./values";
import { Flag, Op } from "./wire";

/** Options for `Client.check`, `Client.peek` and `Client.reserve`. */
export interface CheckOptions {
  /** The cost per meter. Defaults to 1 for `requests` and 0 for every other meter. */
  costs?: Amounts | undefined;
  /** Whether to populate the decision's `limits`, `remaining`, `account` and `tier`. */
  numbers?: boolean | undefined;
  /** Whether to populate the decision's `response`. */
  response?: boolean | undefined;
  /**
   * Lets a bucket limit with `delay` delay the request instead of denying it. The caller must then
   * wait for `Decision.delayMs` before starting the work. Applies only to `check` and `peek`.
   *
   * If a concurrency limit has a `delay`, `check` also waits for a permit before it resolves.
   */
  canWait?: boolean | undefined;
  /**
   * Cancels the wait for a permit: the check leaves the queue, and rejects with the signal's
   * reason. A check that is decided without waiting still resolves, unless the signal was aborted
   * before the call. Applies only to `check`.
   */
  signal?: AbortSignal | undefined;
}

/**
 * A Tollkeeper client for one API. Create one client and share it.
 *
 * The client connects automatically, and does not keep the process alive while idle. A denial is a
 * normal result; a call that gets no decision rejects with a `TollkeeperError`.
 */
export class Client {
  /** @internal */
  readonly calls: Calls;

  /**
   * Creates a client and starts connecting in the background.
   *
   * @throws If an option is invalid, or a certificate or token file is unusable.
   */
  constructor(options: ClientOptions) {
    this.calls = new Calls(settle(options));
  }

  /** Checks a request against its limits, and charges the limits if the request is allowed. */
  async check(attributes?: Attributes, options: CheckOptions = {}): Promise<Decision> {
    const { signal } = options;
    signal?.throwIfAborted();
    const asked = question(Op.check, attributes, options);
    if (signal) asked.caller = { signal };
    try {
      return this.decision(await this.calls.decide(asked));
    } catch (error) {
      signal?.throwIfAborted();
      throw error;
    }
  }

  /** Returns the decision that `check` would make, without charging anything. */
  async peek(attributes?: Attributes, options: CheckOptions = {}): Promise<Decision> {
    return this.decision(await this.calls.decide(question(Op.peek, attributes, options)));
  }

  /**
   * Like `check`, but treats the costs as estimates. If the request is allowed, use the decision's
   * `reservation` to settle the actual costs later.
   */
  async reserve(
    attributes?: Attributes,
    options: CheckOptions & ReserveOptions = {},
  ): Promise<Decision> {
    const reserve = { leaseMs: lease(options.leaseMs), atLeast: options.atLeast };
    const asked = { ...question(Op.reserve, attributes, options), reserve };
    const verdict = await this.calls.decide(asked);
    const decided = this.decision(verdict);
    if (verdict.allowed) decided.reservation = new Reservation(this.calls, verdict, asked.costs);
    decided.reservation?.logUnknownMeters(asked.costs, reserve.atLeast);
    return decided;
  }

  /**
   * Reports the outcome of a request, for example with a `status` attribute.
   *
   * @returns The number of counters charged.
   */
  report(attributes?: Attributes, options: Pick<CheckOptions, "costs"> = {}): Promise<number> {
    return this.calls.report(lookupIn(attributes), { ...options.costs });
  }

  /**
   * Resets the counters that match `attributes`. Requires the `adjust` permission.
   *
   * To reset a single limit, set `options.limit` to `NAME`, or to `NAME.WINDOW` if the limit has
   * several windows.
   *
   * @returns The number of counters reset.
   */
  reset(attributes?: Attributes, options: { limit?: string | undefined } = {}): Promise<number> {
    return this.calls.reset(lookupIn(attributes), options.limit);
  }

  /**
   * Charges `units`, or refunds them if negative, at most once. Requires the `adjust` permission.
   *
   * After an `unavailable` error the adjustment may have taken effect, so retry only with the same
   * `requestId` (idempotency key).
   *
   * @param units - An integer from -2^53 to 2^53.
   * @returns The number of counters found.
   */
  async adjust(
    attributes: Attributes,
    units: number,
    options: AdjustOptions = {},
  ): Promise<number> {
    return this.calls.adjust(lookupIn(attributes), options.limit, adjustment(units, options));
  }

  /** Returns a caller's current usage across all routes, without charging anything. */
  usage(attributes?: Attributes): Promise<Usage> {
    return this.calls.usage(lookupIn(attributes));
  }

  /**
   * Waits for pending calls and settlements, logs any settlements that remain, and closes the
   * connections. An idle client does not keep the process alive, but neither do settlement retries:
   * without `close`, pending settlements are logged and dropped when the process exits.
   *
   * Checks that wait for a permit are denied.
   */
  close(): Promise<void> {
    return this.calls.close();
  }

  private decision(verdict: Verdict): Decision {
    return {
      ...decision(verdict),
      permit: verdict.permit && new Permit(this.calls, verdict.permit),
    };
  }
}

function question(op: number, attributes: Attributes | undefined, options: CheckOptions): Question {
  const form = (options.numbers ? Flag.numbers : 0) | (options.response ? Flag.rendered : 0);
  const flags = form | (options.canWait ? Flag.canWait : 0);
  return { op, flags, lookup: lookupIn(attributes), costs: options.costs && { ...options.costs } };
}

/** Copies `attributes`, because the caller may mutate the object before the request is sent. */
function lookupIn(attributes: Attributes | undefined): Lookup {
  const copy = { ...attributes };
  return (name) => own(copy, name);
}
