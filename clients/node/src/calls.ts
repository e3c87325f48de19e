// Tracks each call until it completes or times out: queues the call, sends it, and retries on
// another node. A single timer handles all deadlines, and keeps the process alive while any call is
// pending. The last quarter of the timeout is reserved for a final attempt, which a node may decide
// by local fallback.

import * as answers from "./answers";
import type { Receiver } from "./connection";
import { cannotDecide, Code, type ErrorKind, kindOf, messageOf, TollkeeperError } from "./errors";
import { Preference } from "./leader";
import { Log } from "./log";
import { type Link, Nodes, type Session } from "./nodes";
import * as requests from "./requests";
import type { Settings } from "./settings";
import { Settlements } from "./settlements";
import { Slots } from "./slots";
import { amount, type Amounts, bind, type Lookup } from "./values";
import { type Caller, leaveQueue, PermitWaits, type Place, type Waiter } from "./waits";
import { Flag, Op, type Reader, type Writer } from "./wire";

const WAITING_MAX = 10_000;
const TRIES_MAX = 1000;
/** The fraction of the timeout that a call spends trying to get an exact decision. */
const EXACT_PART = 3 / 4;
/** The maximum fraction of the timeout for which calls are held after a switch to the leader. */
const DRAIN_PART_MAX = 1 / 8;
const TICK_MS_MAX = 25;
/** A gap between ticks longer than this means that the process was stalled. */
const STALL_MS = 100;
const NO_SESSION = new Uint8Array(8);
const IN_DOUBT = "an earlier try may have counted";

/** Errors that are not caused by the request, so a retry on another node may succeed. */
const ELSEWHERE: readonly number[] = [
  Code.staleHandle,
  Code.unknownHandle,
  Code.unknownOutcome,
  Code.overloaded,
  Code.shuttingDown,
  Code.noQuorum,
  Code.notLeader,
];

/** A request that uses a handle: CHECK, PEEK, RESERVE, REPORT, SET, ADJUST or USAGE. */
export interface Question {
  op: number;
  flags: number;
  lookup: Lookup;
  costs: Amounts | undefined;
  reserve?: { leaseMs: number; atLeast: Amounts | undefined };
  /** Restricts a SET or ADJUST to one limit: `NAME`, or `NAME.WINDOW` to select a window. */
  limit?: string | undefined;
  adjustment?: requests.Adjustment;
  /** A check stops waiting for a permit when this caller leaves. */
  caller?: Caller | undefined;
  /** Present in each attempt of a check that has waited for a permit. */
  waiter?: Waiter;
}

/** A request that changes a permit or reservation. Always safe to retry. */
export interface Change<T> {
  op: number;
  write: (out: Writer) => void;
  read: (body: Reader) => T;
}

interface Call {
  /** The call's key in `waiting`, or 0 if the call is not pending. */
  key: number;
  request: Question | Change<unknown>;
  resolve: (answer: never) => void;
  reject: (error: unknown) => void;
  startedAt: number;
  sentAt: number;
  tries: number;
  /** The number of attempts that may have been charged. */
  doubts: number;
  hasDeadline: boolean;
  /** The link on which the latest attempt awaits a response. */
  link: Link | undefined;
  values: requests.Values | undefined;
  session: Session | undefined;
  sequence: number;
  /** The id of the permit or reservation that was returned to the caller. */
  kept: Uint8Array | undefined;
  /** The waiting check whose later attempts keep this call's idempotency key. */
  heir: Waiter | undefined;
}

/**
 * Preserves ordering after a switch to the leader: the `held` calls wait until the `ahead` calls
 * have completed on the previous node.
 */
interface Drain {
  ahead: Set<Call>;
  held: Call[];
  endsAt: number;
}

/** The calls in progress for one client. */
export class Calls {
  readonly log: Log;
  readonly nodes: Nodes;
  readonly settlements: Settlements;
  private readonly preference: Preference;
  private readonly permitWaits = new PermitWaits(this);
  /** All pending calls. */
  private readonly waiting = new Slots<Call>();
  /** The pending calls that are waiting to be sent, oldest first. */
  private unsent = new Set<Call>();
  private drain: Drain | undefined;
  private answeredAt = -Infinity;
  private isDown = false;
  private isClosed = false;
  private timer: NodeJS.Timeout | undefined;
  private tickedAt = 0;
  private hasSkippedTick = false;
  private onIdle: (() => void)[] = [];

  constructor(readonly settings: Settings) {
    this.log = new Log(settings.api, settings.log);
    this.settlements = new Settlements(this.log);
    this.preference = new Preference(settings);
    this.nodes = new Nodes(settings, {
      unreadable: (reason) => {
        const text = "cannot read the certificates or the token, so the old ones stay";
        this.log.warn("credentials", `${text}: ${reason}`);
      },
      found: () => {
        if (this.isDown) this.answeredAt = performance.now();
        this.isDown = false;
        this.sendUnsent();
      },
      moving: () => {
        this.beginDrain();
      },
      lost: () => {
        this.endDrain();
        this.unsent = new Set();
        for (const call of this.waiting.values().sort((a, b) => a.startedAt - b.startedAt)) {
          // A final attempt is never retried.
          if (!call.link?.isLocal || !("lookup" in call.request)) this.sendLater(call);
          else if (call.link.connection.isClosed)
            this.fail(call, "unavailable", this.nodes.trouble);
        }
        this.wake();
      },
      refused: (reason) => {
        if (this.waiting.size === 0 && !this.nodes.handle) this.log.warn("setup", refusal(reason));
        for (const call of this.waiting.values()) this.fail(call, "setup", reason);
      },
    });
    this.nodes.seek();
    this.wake();
  }

  /** Sends a check, peek or reserve request and resolves to the decision. */
  decide(question: Question): Promise<answers.Verdict> {
    return this.start(question);
  }

  /**
   * Sends a report and resolves to the number of counters charged. Flushes immediately, so that the
   * report precedes the caller's next request.
   */
  report(lookup: Lookup, costs: Amounts | undefined): Promise<number> {
    const counters = this.start<number>({ op: Op.report, flags: 0, lookup, costs });
    this.nodes.link?.connection.flush();
    return counters;
  }

  /** Resets the matching counters and resolves to the number of counters reset. */
  reset(lookup: Lookup, limit: string | undefined): Promise<number> {
    return this.start({ op: Op.set, flags: 0, lookup, costs: undefined, limit });
  }

  /** Applies an adjustment and resolves to the number of counters found. */
  adjust(
    lookup: Lookup,
    limit: string | undefined,
    adjustment: requests.Adjustment,
  ): Promise<number> {
    const { flags } = adjustment;
    return this.start({ op: Op.adjust, flags, lookup, costs: undefined, limit, adjustment });
  }

  /** Fetches a caller's current usage. */
  usage(lookup: Lookup): Promise<answers.Usage> {
    return this.start({ op: Op.usage, flags: 0, lookup, costs: undefined });
  }

  /** Sends a change to a permit or reservation. */
  change<T>(change: Change<T>): Promise<T> {
    return this.start(change);
  }

  /** Releases a permit. Resolves to `false` if the permit was no longer held. */
  async release(id: Uint8Array): Promise<boolean> {
    const write = (out: Writer): void => {
      requests.change(out, id);
    };
    return (await this.change({ op: Op.release, read: answers.held, write })) > 0;
  }

  /**
   * Shuts down gracefully. Denies the checks that wait for permits, and waits up to one timeout for
   * pending settlements. Then rejects new calls, and waits for each pending call to complete or
   * time out.
   */
  async close(): Promise<void> {
    const waitsEnded = this.permitWaits.close();
    if (!this.permitWaits.isEmpty) await waitsEnded;
    if (!this.settlements.isEmpty) await this.settlements.wait(this.settings.timeoutMs);
    this.isClosed = true;
    if (this.waiting.size > 0) await new Promise<void>((resolve) => this.onIdle.push(resolve));
    this.settlements.close();
    this.nodes.close();
    this.sleep();
    this.log.close();
  }

  private start<T>(request: Call["request"]): Promise<T> {
    return new Promise<T>((resolve, reject) => {
      const keptId = "lookup" in request ? request.waiter?.place.keptId : undefined;
      const call: Call = {
        key: 0,
        request,
        resolve,
        reject,
        startedAt: performance.now(),
        sentAt: 0,
        tries: 0,
        doubts: keptId ? 1 : 0,
        hasDeadline: isDecision(request),
        link: undefined,
        values: undefined,
        session: keptId?.session,
        sequence: keptId?.sequence ?? 0,
        kept: undefined,
        heir: undefined,
      };
      this.nodes.calledAt = call.startedAt;
      const { handle, maxima, refusal, trouble, link } = this.nodes;
      // Validate first, so that an invalid value is rejected even if no server is reachable.
      if (handle && "lookup" in request) {
        call.values = bind(handle, maxima, request.lookup, request.costs);
      }
      if (this.isClosed) this.fail(call, "unavailable", "the client is closed");
      else if (refusal !== undefined) this.fail(call, "setup", refusal);
      else if (this.isDown) this.fail(call, "unavailable", `all servers are down: ${trouble}`);
      else if (this.waiting.size >= WAITING_MAX) {
        this.fail(call, "unavailable", `${WAITING_MAX} calls are waiting already`);
      } else {
        call.key = this.waiting.add(call);
        this.wake();
        if (link && this.unsent.size === 0 && hasRoom(link)) this.send(call, link, call.startedAt);
        else this.unsent.add(call);
      }
    });
  }

  private beginDrain(): void {
    this.endDrain();
    const ahead = new Set(this.waiting.values().filter((call) => goesFirst(call.request)));
    const endsAt = performance.now() + this.settings.timeoutMs * DRAIN_PART_MAX;
    if (ahead.size > 0) this.drain = { ahead, held: [], endsAt };
  }

  private endDrain(): void {
    for (const call of this.drain?.held ?? []) if (call.key !== 0) this.sendLater(call);
    this.drain = undefined;
  }

  private sendLater(call: Call): void {
    call.link = undefined;
    this.unsent.add(call);
  }

  private sendUnsent(): void {
    if (this.unsent.size === 0) return;
    const now = performance.now();
    for (const call of this.unsent) {
      const { link } = this.nodes;
      if (!link || !hasRoom(link)) return;
      this.unsent.delete(call);
      this.send(call, link, now);
    }
  }

  private send(call: Call, link: Link, now: number): void {
    const { request } = call;
    if (this.drain && !goesFirst(request)) {
      call.link = undefined;
      this.drain.held.push(call);
      return;
    }
    call.link = link;
    call.sentAt = now;
    call.tries += 1;
    const obstacle = request.op === Op.adjust ? obstacleToAdjusting(call, link) : undefined;
    if (obstacle) {
      this.fail(call, obstacle.kind, obstacle.message);
    } else if (link.isLocal && hasWaited(request)) {
      // Local fallback counts no permits, so it would admit the whole queue.
      this.fail(call, "unavailable", "no node has a quorum");
    } else if (hasWaited(request) && call.session && isDoubtedElsewhere(call, link)) {
      this.fail(call, "unavailable", `${IN_DOUBT}: another server answers now`);
    } else if (call.tries > TRIES_MAX) {
      this.fail(call, "unavailable", `no answer in ${TRIES_MAX} tries: ${this.nodes.trouble}`);
    } else if ("lookup" in request) {
      try {
        this.ask(call, link, request);
      } catch (error) {
        this.fail(call, "invalid", messageOf(error));
      }
    } else {
      link.connection.send(request.op, 0, request.write, {
        answered: (body) => {
          this.succeed(call, request.read(body));
          this.sendUnsent();
        },
        failed: (failure) => {
          this.handleFailure(call, link, failure);
        },
      });
    }
  }

  /** Sends one attempt of a request that uses a handle. Throws if a value is invalid. */
  private ask(call: Call, link: Link, question: Question): void {
    const { op, lookup, costs, reserve, limit, adjustment, waiter } = question;
    let { flags } = question;
    const { handle, maxima } = this.nodes;
    if (!handle) throw new Error("a node is only taken after it has prepared the API");
    if (call.values?.handle !== handle) call.values = bind(handle, maxima, lookup, costs);
    const { values } = call;
    const limitIndex = limit === undefined ? undefined : indexOf(handle, limit);
    const minimums =
      reserve?.atLeast &&
      handle.meters.map((meter, at) => amount(reserve.atLeast, meter) ?? values.costs[at] ?? 0);

    // A server with different counters has no record of the earlier attempts or their session.
    const isNew = call.session?.instance !== link.hello.instance;
    const takesId = op !== Op.peek && op !== Op.usage && !hasOwnId(question);
    if (link.isLocal) {
      flags |= Flag.lastTry;
      if (isNew || call.doubts === 0) call.session = undefined;
    } else if (takesId && isNew) {
      call.session = link.session;
      if (link.session) call.sequence = link.session.lastSequence += 1;
      if (op === Op.check) flags |= Flag.mayForgetId;
    }
    call.doubts += 1;
    if (call.session) flags |= Flag.requestId;
    if (call.hasDeadline) flags |= Flag.deadline;
    if (values.isLong) flags |= Flag.longValues;
    const leftMs = Math.max(0, call.startedAt + this.settings.timeoutMs - call.sentAt);
    const stamp = {
      flags,
      deadlineMs: link.isLocal ? leftMs : Math.min(leftMs, this.nodes.tryMs),
      session: call.session?.id ?? NO_SESSION,
      sequence: call.sequence,
    };
    const ticket = waiter?.place.ticket;
    const write = (out: Writer): void => {
      if (reserve) requests.reserve(out, reserve.leaseMs, minimums ?? []);
      if (op === Op.set) requests.reset(out, values, stamp, limitIndex);
      else if (adjustment) requests.adjust(out, values, stamp, adjustment, limitIndex);
      else requests.check(out, values, stamp);
      if (ticket) out.raw(ticket);
    };
    const receiver: Receiver = {
      answered: (body, found) => {
        if (!isDecision(question)) {
          this.succeed(call, op === Op.usage ? answers.usage(body) : answers.reported(body));
        } else {
          this.handleVerdict(call, link, question, answers.verdict(body, found, handle));
        }
        // The request succeeded without a session, so the principal must have gained the permission
        // since the session was refused. Select a node again to get a session.
        if (takesId && !link.session && !link.isLocal) {
          this.nodes.leave(link, "there is no session");
        }
        this.sendUnsent();
      },
      failed: (failure) => {
        this.handleFailure(call, link, failure);
      },
    };
    // A resumed check is no leader probe, because NOT_LEADER would remove it from its queue.
    if (link.isLocal || waiter || !this.preference.takeTurn(op, link.node.address, call.sentAt)) {
      link.connection.send(op, flags, write, receiver);
      return;
    }
    const sendAgain = (): void => {
      link.connection.send(op, flags, write, receiver);
    };
    const wrapped = this.followingLeader(call, link, receiver, sendAgain);
    link.connection.send(op, flags | Flag.noForward, write, wrapped);
  }

  /** Wraps the receiver of a NO_FORWARD attempt, so that NOT_LEADER resends the request. */
  private followingLeader(call: Call, link: Link, to: Receiver, sendAgain: () => void): Receiver {
    return {
      answered: (body, flags) => {
        this.preference.confirm();
        to.answered(body, flags);
      },
      failed: (failure) => {
        if (failure.leader === undefined || call.link !== link || call.key === 0) {
          to.failed(failure);
          return;
        }
        sendAgain();
        this.preference.backOff();
        void this.nodes.follow(link, failure.leader);
      },
    };
  }

  /**
   * Abandons an attempt, and fails over from its node. After a switch to the leader, that node is
   * already out of use.
   */
  private leave(call: Call, link: Link, reason: string): void {
    if (call.link === link && !link.isLocal) this.sendLater(call);
    this.nodes.leave(link, reason);
  }

  private handleVerdict(
    call: Call,
    link: Link,
    question: Question,
    verdict: answers.Verdict,
  ): void {
    this.preference.note(verdict);
    if (call.key === 0) {
      if (call.heir && verdict.permit) void this.offerToHeir(call, call.heir, link, verdict);
      else this.giveBack(call, link, verdict);
      return;
    }
    const { failedOpen, isCounted, isLocal, ticket } = verdict;
    const isFinal = isCounted || isLocal || link.isLocal;
    const isUndecided = failedOpen && !isFinal && link.hello.node !== 0;
    // A later attempt may still be charged, so an earlier attempt completes the call only if the
    // earlier attempt was charged.
    if (call.link && call.link !== link && (isUndecided || !verdict.allowed)) {
      if (ticket) leaveQueue(link.connection, ticket);
      return;
    }
    if (isUndecided) {
      link.node.refusedAt = performance.now();
      this.leave(call, link, "the node has no quorum");
      return;
    }
    if (failedOpen && !isCounted && question.waiter) {
      this.fail(call, "unavailable", "the server failed open");
      return;
    }
    if (link.isLocal && isCounted) this.nodes.regain(link);
    if (verdict.policyVersion !== this.nodes.handle?.policyVersion && link === this.nodes.link) {
      this.nodes.refresh(link);
    }
    const cause = isLocal ? "a node gave a local answer" : "the server failed open";
    if (failedOpen) this.log.warn("open", `${cause}, so a request passed`);
    else if (!isLocal) this.log.decided();
    call.kept = (verdict.permit ?? verdict.reservation)?.id;
    if (ticket) this.waitForPermit(call, question, { denial: verdict, ticket, link });
    else this.succeed(call, verdict);
  }

  /** Completes a call that has received a provisional denial. */
  private waitForPermit(call: Call, question: Question, place: Place): void {
    // `doubts` includes the attempt that was denied.
    const { session, sequence, doubts } = call;
    if (session && doubts > 1) place.keptId = { session, sequence };
    if (question.waiter) question.waiter.place = place;
    const resume = (waiter: Waiter): Promise<answers.Verdict> =>
      this.decide({ ...question, flags: question.flags | Flag.resumed, waiter });
    const check = { caller: question.caller, resume };
    const started = question.waiter ? undefined : this.permitWaits.enqueue(check, place);
    if (place.keptId) call.heir = question.waiter ?? started;
    this.succeed(call, started?.result ?? place.denial);
  }

  private handleFailure(call: Call, link: Link, failure: answers.Failure): void {
    const { code, message, handle } = failure;
    if (code !== Code.unknownOutcome && code !== Code.internal) call.doubts -= 1;
    if (cannotDecide(code)) link.node.refusedAt = performance.now();
    if (call.link !== link || call.key === 0) {
      // The call has already completed, or has been retried on another node.
    } else if (code === Code.staleHandle && handle) {
      this.nodes.handle = handle;
      this.send(call, link, performance.now());
    } else if (code === Code.deadlineExceeded && call.hasDeadline) {
      // The call has not timed out here. A jump of the server's clock can expire the deadline
      // early, so retry without a deadline.
      call.hasDeadline = false;
      this.send(call, link, performance.now());
    } else if (code === Code.staleSequence && hasOwnId(call.request)) {
      this.fail(call, "invalid", message);
    } else if (code === Code.unknownSession && call.doubts > 0) {
      // Retrying with a new idempotency key could charge the call twice.
      this.fail(call, "unavailable", `${IN_DOUBT}: ${message}`);
    } else if (code === Code.unknownSession) {
      const isOfLink = call.session === link.session;
      call.session = undefined;
      if (isOfLink) this.leave(call, link, message);
      else this.send(call, link, performance.now());
    } else if (ELSEWHERE.includes(code) && !(link.isLocal && cannotDecide(code))) {
      this.sendLater(call);
      this.nodes.leave(link, message);
    } else {
      this.answeredAt = performance.now();
      this.fail(call, kindOf(code), message);
    }
    this.sendUnsent();
  }

  /**
   * Handles a late permit whose idempotency key is still in use. The waiter's next attempt gets the
   * same permit, so it is released only if the wait ends without it.
   */
  private async offerToHeir(
    call: Call,
    heir: Waiter,
    link: Link,
    late: answers.Verdict,
  ): Promise<void> {
    heir.wake();
    call.kept = (await heir.result.catch(() => undefined))?.permit?.id;
    this.giveBack(call, link, late);
  }

  /**
   * Releases the permit or cancels the reservation in a late response, unless another attempt
   * already returned the same one to the caller. A late provisional denial gives up its place in
   * the queue.
   */
  private giveBack(call: Call, link: Link, { permit, reservation, ticket }: answers.Verdict): void {
    if (ticket) leaveQueue(link.connection, ticket);
    const id = (permit ?? reservation)?.id;
    if (!id || (call.kept && Buffer.compare(call.kept, id) === 0)) return;
    const write = (out: Writer): void => {
      requests.change(out, id);
    };
    link.connection.send(permit ? Op.release : Op.cancel, 0, write, {
      answered: () => {
        this.sendUnsent();
      },
      failed: ({ message }) => {
        this.log.warn("permit", `what a late answer held was not given back: ${message}`);
        this.sendUnsent();
      },
    });
  }

  private succeed(call: Call, answer: unknown): void {
    if (call.key === 0) return;
    this.answeredAt = performance.now();
    call.resolve(answer as never);
    this.remove(call);
  }

  private fail(call: Call, kind: ErrorKind, reason: string): void {
    // Any other error kind would promise the caller that the adjustment had no effect.
    if (call.request.op === Op.adjust && call.doubts > 0 && kind !== "unavailable") {
      this.fail(call, "unavailable", `${IN_DOUBT}: ${reason}`);
      return;
    }

    const decides = isDecision(call.request);
    const { allowsWhenUnavailable } = this.nodes.handle ?? this.settings;
    const allowed =
      decides && kind === "unavailable" && allowsWhenUnavailable && !hasWaited(call.request);
    if (decides && kind === "setup") this.log.warn("setup", refusal(reason));
    if (decides && kind === "unavailable") {
      const outcome = allowed ? "passed" : "denied";
      const told = allowed ? "passed" : "was denied";
      this.log.warn(outcome, `a request ${told} without a decision: ${reason}`);
    }
    call.reject(new TollkeeperError(kind, reason, allowed));
    this.remove(call);
  }

  private remove(call: Call): void {
    this.waiting.delete(call.key);
    call.key = 0;
    if (this.unsent.size > 0) this.unsent.delete(call);
    if (this.drain?.ahead.delete(call) && this.drain.ahead.size === 0) this.endDrain();
    if (this.isClosed && this.waiting.size === 0) for (const wake of this.onIdle.splice(0)) wake();
  }

  private wake(): void {
    if (!this.timer) {
      const tickMs = Math.min(Math.ceil(this.settings.timeoutMs / 20), TICK_MS_MAX);
      this.tickedAt = performance.now();
      // Defer the tick with `setImmediate`, so that responses already received are read first.
      this.timer = setInterval(() => setImmediate(this.tick), tickMs).unref();
    }
    if (this.waiting.size > 0) this.timer.ref();
  }

  private sleep(): void {
    clearInterval(this.timer);
    this.timer = undefined;
  }

  private readonly tick = (): void => {
    const now = performance.now();
    // After a process stall, give the servers one more tick to respond.
    this.hasSkippedTick = !this.hasSkippedTick && now - this.tickedAt > STALL_MS;
    this.tickedAt = now;
    if (this.hasSkippedTick) return;
    this.expire(now);
    this.nodes.tick(now, this.isDown);
    if (this.waiting.size > 0) return;
    if (this.nodes.isExact) this.sleep();
    else this.timer?.unref();
  };

  private expire(now: number): void {
    const { nodes } = this;
    const { timeoutMs } = this.settings;
    if (this.drain && now >= this.drain.endsAt) this.endDrain();
    for (const call of this.waiting.values()) {
      if (call.key === 0) continue;
      if (now - call.startedAt >= timeoutMs) {
        if (this.answeredAt < call.startedAt) {
          this.isDown = true;
          nodes.leave(nodes.link, "no answer");
        }
        const cause = nodes.link ? "the server is slow" : nodes.trouble;
        this.fail(call, "unavailable", `no answer within ${timeoutMs} ms: ${cause}`);
        continue;
      }
      if (now - call.startedAt >= timeoutMs * EXACT_PART && !hasWaited(call.request))
        nodes.takeLocal(now);
      const { link } = call;
      if (!link || link.isLocal) continue;
      if (now - call.sentAt >= nodes.tryMs || link.connection.isClosed) {
        this.leave(call, link, "no answer");
      }
    }
    this.sendUnsent();
  }
}

function isDecision({ op }: Call["request"]): boolean {
  return op === Op.check || op === Op.peek || op === Op.reserve;
}

/** Returns whether `request` is a check that has waited for a permit, and so must not fail open. */
function hasWaited(request: Call["request"]): boolean {
  return "lookup" in request && request.waiter !== undefined;
}

/** Returns whether the caller supplied an idempotency key, in which case no session is needed. */
function hasOwnId(request: Call["request"]): boolean {
  return "lookup" in request && Boolean(request.adjustment?.requestId);
}

/** Returns whether an attempt may have been charged under a key that `link` does not know. */
function isDoubtedElsewhere(call: Call, link: Link): boolean {
  return call.doubts > 0 && call.session?.instance !== link.hello.instance;
}

/**
 * Returns the error that prevents sending an adjustment on `link`, if any. The node must be able to
 * make exact decisions and to detect a duplicate.
 */
function obstacleToAdjusting(call: Call, link: Link): TollkeeperError | undefined {
  if (link.isLocal) return new TollkeeperError("unavailable", "no node has a quorum");
  if (hasOwnId(call.request)) return undefined;

  if (!link.session) {
    return new TollkeeperError("setup", "an adjustment needs a `requestId`, or the right `check`");
  }
  if (isDoubtedElsewhere(call, link)) {
    return new TollkeeperError("unavailable", `${IN_DOUBT}: another server answers now`);
  }
  return undefined;
}

/**
 * Returns whether `request` is a report or changes a permit or reservation. Other requests must not
 * overtake such a request.
 */
function goesFirst(request: Call["request"]): boolean {
  return request.op === Op.report || !("lookup" in request);
}

/** Returns a limit's index in the handle. The window is optional if the limit has only one. */
function indexOf({ limits }: answers.Handle, wanted: string): number {
  const names = limits.map(({ name, window }) => (window ? `${name}.${window}` : name));
  const windows = limits.flatMap(({ name }, at) => (name === wanted ? [at] : []));
  const index = windows.length === 1 ? (windows[0] ?? -1) : names.indexOf(wanted);
  if (index < 0) throw new Error(`the limit must be one of ${names.join(", ")}, but is ${wanted}`);
  return index;
}

function hasRoom({ connection, hello }: Link): boolean {
  return connection.inFlight < hello.maxima.inFlight;
}

function refusal(reason: string): string {
  return `the server refuses the setup, so no request passes: ${reason}`;
}
