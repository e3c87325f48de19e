// Says when to ask the node in use whether it leads, and finds the leader's address. No call waits
// for that. The rule is in clients/BEHAVIOUR.md.

import * as answers from "./answers";
import { Connection } from "./connection";
import * as requests from "./requests";
import type { Address, Settings } from "./settings";
import { Op, type Reader, type Writer } from "./wire";

/** How many answers must come from the log, with none from memory between them. */
const LOG_ANSWERS_MIN = 16;
/** The pause between two checks with NO_FORWARD doubles with each NOT_LEADER. */
const ASK_PAUSE_MS_MIN = 1000;
const ASK_PAUSE_MS_MAX = 32_000;
const SEARCH_MS_MAX = 2000;
const PINGS = 5;
/** The leader is near if its round trip is at most twice that of the node in use, plus this. */
const NEAR_MARGIN_MS = 2;

/** The number of the node at an address, and the shortest round trip to it. */
interface Distance {
  address: Address;
  node: number;
  roundTripMs: number;
}

export class Preference {
  private logAnswers = 0;
  private askAt: number;
  private pauseMs = ASK_PAUSE_MS_MIN;

  constructor(private readonly settings: Settings) {
    this.askAt = settings.prefersLeader && settings.servers.length > 1 ? 0 : Infinity;
  }

  note({ isCounted, isFromMemory }: answers.Verdict): void {
    if (isFromMemory) this.logAnswers = 0;
    else if (isCounted && this.logAnswers < LOG_ANSWERS_MIN) this.logAnswers += 1;
  }

  /** Whether this request gets NO_FORWARD. That is true for one after each pause. */
  takeTurn(op: number, address: Address, now: number): boolean {
    if (now < this.askAt || this.logAnswers < LOG_ANSWERS_MIN) return false;
    if ((op !== Op.check && op !== Op.reserve) || "path" in address) return false;
    this.askAt = now + ASK_PAUSE_MS_MIN;
    return true;
  }

  /** The node in use has answered a request with NO_FORWARD. */
  confirm(): void {
    this.pauseMs = ASK_PAUSE_MS_MIN;
  }

  backOff(): void {
    this.pauseMs = Math.min(2 * this.pauseMs, ASK_PAUSE_MS_MAX);
    this.askAt = performance.now() + this.pauseMs;
  }
}

/** The leader's address, if it is in the list and near. `probes` has the open connections. */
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

/** Opens a connection of its own, because on a busy one a PING waits for the log. */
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
  // If the files cannot be read, the next connection for calls logs that.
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
