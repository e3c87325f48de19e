// Leader discovery, which saves requests a forwarding hop. Decides when to check whether the
// current node is the leader, and finds the leader's address without blocking any call.
// clients/BEHAVIOUR.md specifies the rules.

import * as answers from "./answers";
import { Connection } from "./connection";
import * as requests from "./requests";
import type { Address, Settings } from "./settings";
import { Op, type Reader, type Writer } from "./wire";

/** Leader checks start after this many Raft log decisions with no quota share decision between. */
const LOG_ANSWERS_MIN = 16;
/** The initial interval between NO_FORWARD requests. Each NOT_LEADER error doubles the interval. */
const ASK_PAUSE_MS_MIN = 1000;
const ASK_PAUSE_MS_MAX = 32_000;
const SEARCH_MS_MAX = 2000;
const PINGS = 5;
/**
 * The leader is nearby if its round-trip time is at most twice the current node's, plus this
 * margin.
 */
const NEAR_MARGIN_MS = 2;

/** The Raft node id at an address, and the minimum round-trip time measured to that address. */
interface Distance {
  address: Address;
  node: number;
  roundTripMs: number;
}

/** The schedule for checking whether the current node is the leader. */
export class Preference {
  private logAnswers = 0;
  private askAt: number;
  private pauseMs = ASK_PAUSE_MS_MIN;

  constructor(private readonly settings: Settings) {
    this.askAt = settings.prefersLeader && settings.servers.length > 1 ? 0 : Infinity;
  }

  /** Records whether a decision came from the Raft log or from a quota share. */
  note({ isCounted, isFromMemory }: answers.Verdict): void {
    if (isFromMemory) this.logAnswers = 0;
    else if (isCounted && this.logAnswers < LOG_ANSWERS_MIN) this.logAnswers += 1;
  }

  /** Returns whether to set NO_FORWARD on this request. True for one request per interval. */
  takeTurn(op: number, address: Address, now: number): boolean {
    if (now < this.askAt || this.logAnswers < LOG_ANSWERS_MIN) return false;
    if ((op !== Op.check && op !== Op.reserve) || "path" in address) return false;
    this.askAt = now + ASK_PAUSE_MS_MIN;
    return true;
  }

  /** Resets the backoff after the current node has handled a NO_FORWARD request. */
  confirm(): void {
    this.pauseMs = ASK_PAUSE_MS_MIN;
  }

  /** Doubles the interval until the next leader check, up to the maximum. */
  backOff(): void {
    this.pauseMs = Math.min(2 * this.pauseMs, ASK_PAUSE_MS_MAX);
    this.askAt = performance.now() + this.pauseMs;
  }
}

/**
 * Returns the leader's address, if the leader is a configured server and is nearby. Tracks open
 * connections in `probes`, so that the caller can close them.
 */
export async function findLeader(
  settings: Settings,
  inUse: Address,
  leader: number,
  probes: Set<Connection>,
): Promise<Address | undefined> {
  const measuring = settings.servers.map((to) => measure(settings, to, probes));
  const outcomes = await Promise.allSettled(measuring);
  const distances = outcomes.flatMap((each) => (each.status === "fulfilled" ? [each.value] : []));
  const own = distances.find(({ address }) => address === inUse);
  if (!own) return undefined;
  const nearMs = 2 * own.roundTripMs + NEAR_MARGIN_MS;
  return distances.find((each) => each.node === leader && each.roundTripMs <= nearMs)?.address;
}

/**
 * Measures the round-trip time to a node. Uses a dedicated connection, because a PING on a busy
 * connection waits for the Raft log.
 */
async function measure(
  { credentials }: Settings,
  address: Address,
  probes: Set<Connection>,
): Promise<Distance> {
  let fail: (error: Error) => void = () => undefined;
  const end = (): void => {
    connection.close("the measurement has ended");
    fail(new Error("no answer"));
  };
  const call = (op: number, write: (out: Writer) => void): Promise<Reader> =>
    new Promise((answered, reject) => {
      fail = reject;
      if (connection.isClosed) end();
      connection.send(op, 0, write, { answered, failed: end });
      connection.flush();
    });
  // Ignore reload errors here. The next regular connection logs them.
  credentials.renew();
  const connection = new Connection(address, credentials.tls, { stopping: end, closed: end });
  const timer = setTimeout(end, SEARCH_MS_MAX).unref();
  probes.add(connection);
  try {
    const greeting = await call(Op.hello, (out) => {
      requests.hello(out, "tollkeeper-node", credentials.token);
    });
    let roundTripMs = Infinity;
    for (let count = 0; count < PINGS; count++) {
      const sentAt = performance.now();
      await call(Op.ping, requests.ping);
      roundTripMs = Math.min(roundTripMs, performance.now() - sentAt);
    }
    return { address, node: answers.hello(greeting).node, roundTripMs };
  } finally {
    probes.delete(connection);
    clearTimeout(timer);
    end();
  }
}
