// The client as applications see it.

import type { Limit, Rendered, Verdict } from "./answers";
import { Calls, type Question } from "./calls";
import { Permit, Reservation, type ReserveOptions } from "./leases";
import { type ClientOptions, settle } from "./settings";
import { type Amounts, type Attributes, lease, type Lookup, own } from "./values";
import { Flag, Op } from "./wire";

export interface CheckOptions {
  /** The cost on each meter. `requests` costs 1 and the others 0, unless they are named here. */
  costs?: Amounts | undefined;
  /** Fills `limits` in the decision. */
  numbers?: boolean | undefined;
  /** Fills `response` in the decision. */
  response?: boolean | undefined;
  /** Lets a bucket with `delay` allow a check later instead of denying it. See `delayMs`. */
  canWait?: boolean | undefined;
}

export interface Decision {
  allowed: boolean;
  /** The server had no exact decision, and let the request pass because the policy says so. */
  failedOpen: boolean;
  /** A node allowed or denied the request by itself, because no exact decision was possible. */
  isLocal?: boolean;
  /** The limit that denied the request, or the one with the smallest share left. */
  binding: string | undefined;
  /** 0 if the request is allowed or the wait is not known, `Infinity` if waiting does not help. */
  retryAfterMs: number;
  /** Wait this long before you start an allowed request. It is 0 without the option `canWait`. */
  delayMs: number;
  /** The limits that applied. It is empty without the option `numbers`. */
  limits: Limit[];
  /** The policy's status, headers and body, with the option `response`. */
  response: Rendered | undefined;
  /** A check gets one if a concurrency limit applies. Release it when the work is done. */
  permit: Permit | undefined;
  /** Each `reserve` that is allowed has one. */
  reservation: Reservation | undefined;
}

/**
 * A client of one API. Make one and share it. It connects by itself, and does not keep the process
 * alive while it is idle. A call without a decision rejects with a `TollkeeperError`.
 */
export class Client {
  /** @internal */
  readonly calls: Calls;

  constructor(options: ClientOptions) {
    this.calls = new Calls(settle(options));
  }

  /** Decides whether a request may pass, and charges it if so. */
  async check(attributes?: Attributes, options: CheckOptions = {}): Promise<Decision> {
    return this.decision(await this.calls.decide(question(Op.check, attributes, options)));
  }

  /** Gives the decision that a check would get, and charges nothing. */
  async peek(attributes?: Attributes, options: CheckOptions = {}): Promise<Decision> {
    return this.decision(await this.calls.decide(question(Op.peek, attributes, options)));
  }

  /** Like `check`, but the costs are estimates that the reservation corrects later. */
  async reserve(
    attributes?: Attributes,
    options: CheckOptions & ReserveOptions = {},
  ): Promise<Decision> {
    const reserve = { leaseMs: lease(options.leaseMs), atLeast: options.atLeast };
    const asked = { ...question(Op.reserve, attributes, options), reserve };
    const verdict = await this.calls.decide(asked);
    const decision = this.decision(verdict);
    if (verdict.allowed) decision.reservation = new Reservation(this.calls, verdict, asked.costs);
    return decision;
  }

  /** Says that a request was answered, with `status` for example. Gives the counters charged. */
  report(attributes?: Attributes, options: Pick<CheckOptions, "costs"> = {}): Promise<number> {
    return this.calls.report(lookupIn(attributes), { ...options.costs });
  }

  /** Waits for the calls that are under way, and ends the connections. */
  close(): Promise<void> {
    return this.calls.close();
  }

  private decision(verdict: Verdict): Decision {
    const { allowed, failedOpen, binding, retryAfterMs, delayMs, limits, response } = verdict;
    const permit = verdict.permit && new Permit(this.calls, verdict.permit);
    const rest = { isLocal: verdict.isLocal, permit, reservation: undefined };
    return { allowed, failedOpen, binding, retryAfterMs, delayMs, limits, response, ...rest };
  }
}

function question(op: number, attributes: Attributes | undefined, options: CheckOptions): Question {
  const form = (options.numbers ? Flag.numbers : 0) | (options.response ? Flag.rendered : 0);
  const flags = form | (options.canWait ? Flag.canWait : 0);
  return { op, flags, lookup: lookupIn(attributes), costs: options.costs && { ...options.costs } };
}

/** It reads from a copy, because a call may be sent after its caller has changed the object. */
function lookupIn(attributes: Attributes | undefined): Lookup {
  const copy = { ...attributes };
  return (name) => own(copy, name);
}
