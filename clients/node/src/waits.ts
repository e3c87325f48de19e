// Waiting for a concurrency permit (SPEC.md, section 6.10). After a provisional denial, a check
// alternates between WAIT requests and further attempts until it has a decision. Each attempt is an
// ordinary call with its own timeout, and with its own sequence until an attempt has an unknown
// outcome. Without a decision, the latest denial stands.

import { setTimeout as sleep } from "node:timers/promises";

import * as answers from "./answers";
import type { Connection } from "./connection";
import { messageOf, TollkeeperError } from "./errors";
import { type Exchange, onEnd, type Upgrade } from "./exchange";
import type { Log } from "./log";
import type { Link, Nodes, Session } from "./nodes";
import * as requests from "./requests";
import { Op, type Writer } from "./wire";

/** Exceeds the longest `delay` that a policy can have, so only a faulty server reaches this. */
const WAIT_MS_MAX = 11 * 60_000;
const WAITERS_MAX = 10_000;
/** The minimum interval between the WAITs of one check, in case a server never holds them. */
const WAIT_INTERVAL_MS_MIN = 10;

/** An object that tells when the caller of a check leaves. */
export type Caller = Exchange | Upgrade | { signal: AbortSignal };

/** The parts of a client that its waiting checks use. */
interface Calls {
  readonly log: Log;
  readonly nodes: Nodes;
  release(permit: Uint8Array): Promise<boolean>;
}

/** A check that has received a provisional denial. */
interface Check {
  caller: Caller | undefined;
  /** Makes the check's next attempt. */
  resume: (waiter: Waiter) => Promise<answers.Verdict>;
}

/** A check's place in the queue of the node that sent `denial`. */
export interface Place {
  denial: answers.Verdict;
  ticket: Uint8Array;
  link: Link;
  /** The idempotency key of an attempt that may have been charged. All later attempts keep it. */
  keptId?: { session: Session; sequence: number };
}

/** The checks of one client that wait for permits. */
export class PermitWaits {
  private readonly waiters = new Set<Waiter>();
  private isClosed = false;

  constructor(private readonly calls: Calls) {}

  /** Whether no check is waiting. */
  get isEmpty(): boolean {
    return this.waiters.size === 0;
  }

  /** Starts the wait after a check's first provisional denial, unless the check cannot wait. */
  enqueue(check: Check, place: Place): Waiter | undefined {
    if (this.isClosed || this.waiters.size >= WAITERS_MAX) {
      leaveQueue(place.link.connection, place.ticket);
      return undefined;
    }
    const waiter = new Waiter(this.calls, check, place);
    const remove = (): boolean => this.waiters.delete(waiter);
    this.waiters.add(waiter);
    waiter.result.then(remove, remove);
    return waiter;
  }

  /** Denies all waiting checks. Resolves once their attempts in flight have ended. */
  async close(): Promise<void> {
    this.isClosed = true;
    for (const waiter of this.waiters) waiter.stop();
    await Promise.allSettled([...this.waiters].map((waiter) => waiter.result));
  }
}

/** One check that waits for a permit. */
export class Waiter {
  /** Resolves to the final decision. Rejects if the caller has left. */
  readonly result: Promise<answers.Verdict>;
  private isStopped = false;
  private hasCallerLeft = false;
  /** Whether `wake` was called since the latest attempt began. */
  private isWoken = false;
  private waitSentAt = -Infinity;
  /** Ends the wait for the response to the current WAIT. */
  private interrupt: (() => void) | undefined;

  constructor(
    private readonly calls: Calls,
    private readonly check: Check,
    public place: Place,
  ) {
    this.result = this.run();
  }

  /** Makes the next attempt without waiting for the response to a WAIT. */
  wake(): void {
    this.isWoken = true;
    this.interrupt?.();
  }

  private async run(): Promise<answers.Verdict> {
    const timer = setTimeout(this.stop, WAIT_MS_MAX);
    const { caller } = this.check;
    const signal = caller && "signal" in caller ? caller.signal : undefined;
    if (caller && !("signal" in caller)) onEnd(caller, this.handleLeave);
    if (signal?.aborted) this.handleLeave();
    signal?.addEventListener("abort", this.handleLeave);

    let verdict: answers.Verdict | undefined;
    try {
      verdict = await this.decide();
    } finally {
      clearTimeout(timer);
      signal?.removeEventListener("abort", this.handleLeave);
      if (!verdict) leaveQueue(this.place.link.connection, this.place.ticket);
    }

    if (verdict && !this.isStopped) return verdict;
    if (verdict?.permit) await this.release(verdict.permit);
    if (this.hasCallerLeft) throw new TollkeeperError("unavailable", "the caller has left");
    return this.place.denial;
  }

  /** Ends the wait, but lets an attempt in flight finish, because that may win a permit. */
  readonly stop = (): void => {
    this.isStopped = true;
    this.interrupt?.();
  };

  private readonly handleLeave = (): void => {
    this.hasCallerLeft = true;
    this.stop();
  };

  /** Resolves to the decision, or to `undefined` if the check is stopped or gets no decision. */
  private async decide(): Promise<answers.Verdict | undefined> {
    const { nodes } = this.calls;
    while (await this.waitForTurn()) {
      this.isWoken = false;
      const { link, ticket } = this.place;
      if (nodes.link?.connection !== link.connection) leaveQueue(link.connection, ticket);
      try {
        const verdict = await this.check.resume(this);
        if (!verdict.ticket) return verdict;
      } catch (error) {
        if (error instanceof TollkeeperError) return undefined;
        throw error;
      }
    }
    return undefined;
  }

  /** Resolves to `true` when the next attempt is due, or to `false` if the check is stopped. */
  private async waitForTurn(): Promise<boolean> {
    const { nodes } = this.calls;
    for (;;) {
      const pauseMs = this.waitSentAt + WAIT_INTERVAL_MS_MIN - performance.now();
      if (pauseMs > 0) await sleep(pauseMs);
      const isReady = this.isStopped || this.isWoken || (await this.sendWait());
      // Follow the client to the leader, whose own waiters would otherwise win every permit.
      const hasMoved = nodes.isExact && nodes.link?.connection !== this.place.link.connection;
      if (isReady || hasMoved) return !this.isStopped;
    }
  }

  /** Sends one WAIT. Resolves to `false` only if the server asks for another WAIT. */
  private sendWait(): Promise<boolean> {
    const { nodes } = this.calls;
    const { link, ticket } = this.place;
    if (link.connection.isClosed) return Promise.resolve(true);

    this.waitSentAt = performance.now();
    const timeoutMs = Math.min(nodes.tryMs, WAIT_MS_MAX);
    return new Promise((resolve) => {
      let isPending = true;
      const end = (isReady: boolean): void => {
        isPending = false;
        clearTimeout(timer);
        resolve(isReady);
      };
      const giveUp = (): void => {
        end(true);
      };
      const expire = (): void => {
        if (isPending && !link.isLocal) nodes.leave(link, "no answer");
        giveUp();
      };
      // Defer with `setImmediate`, so that a response that is already received is read first.
      const timer = setTimeout(() => setImmediate(expire), timeoutMs);
      this.interrupt = giveUp;
      link.connection.send(Op.wait, 0, writeWait(ticket, timeoutMs), {
        answered: (body) => {
          end(answers.isReady(body));
        },
        failed: giveUp,
        closed: giveUp,
      });
    });
  }

  private async release(permit: answers.Lease): Promise<void> {
    try {
      await this.calls.release(permit.id);
    } catch (error) {
      this.calls.log.warn("permit", `a permit was not released: ${messageOf(error)}`);
    }
  }
}

/** Removes a check from a node's queue. If this fails, the check lapses after a timeout. */
export function leaveQueue(connection: Connection, ticket: Uint8Array): void {
  const ignore = (): void => undefined;
  connection.send(Op.wait, 0, writeWait(ticket, 0), { answered: ignore, failed: ignore });
}

function writeWait(ticket: Uint8Array, timeoutMs: number): (out: Writer) => void {
  return (out) => {
    requests.wait(out, ticket, timeoutMs);
  };
}
