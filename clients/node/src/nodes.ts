// Selects the node that receives calls, and caches what the servers report about the API.
//
// A node is selected once it grants a session, because in a cluster that requires a quorum. After a
// failover, the connection to the previous node stays open so that late responses still arrive.
//
// If no node can make exact decisions, a node that has reported this is selected for local
// fallback, and the search for a healthy node continues.

import * as answers from "./answers";
import { Connection } from "./connection";
import { cannotDecide, Code, kindOf, messageOf } from "./errors";
import { findLeader } from "./leader";
import * as requests from "./requests";
import type { Address, Settings } from "./settings";
import { Flag, Op, type Reader, type Writer } from "./wire";

/** The minimum interval between attempts on one node. */
const PAUSE_MS = 100;
/** The minimum interval between attempts on one node after the configuration was rejected. */
const REFUSED_PAUSE_MS = 500;
/** The minimum interval between attempts on one node during local fallback. */
const LOCAL_PAUSE_MS = 1000;
/**
 * The minimum wait before closing an unresponsive connection. A server may take 2 seconds to
 * respond to a token.
 */
const PATIENCE_MS = 3000;

/** A server session. The session id and a sequence number form an idempotency key. */
export interface Session {
  id: Uint8Array;
  instance: string;
  lastSequence: number;
}

/** A node that is selected to receive calls. Each selection creates a new `Link`. */
export interface Link {
  node: Node;
  /** Whether the node is used for local fallback, which makes every request a final attempt. */
  isLocal: boolean;
  connection: Connection;
  hello: answers.Hello;
  /** Absent during local fallback, and for a principal that may only peek. */
  session: Session | undefined;
}

interface Node {
  address: Address;
  connection?: Connection | undefined;
  hello?: answers.Hello | undefined;
  triedAt: number;
  /** When the node last reported that it cannot decide. */
  refusedAt: number;
  isOpening: boolean;
  isStopping: boolean;
}

/** A switch from a working link to the node whose Raft node id is `leader`. */
interface Move {
  from: Link;
  leader: number;
}

/** Callbacks for changes in node selection. */
export interface Events {
  /** Called when a node is ready for requests. */
  found(): void;
  /** Called just before the client switches from a working node to the leader. */
  moving(): void;
  /** Called when the client stops using the current node. */
  lost(): void;
  /** Called when the configuration is rejected. */
  refused(reason: string): void;
  /** Called when the credential files cannot be reloaded. */
  unreadable(reason: string): void;
}

/** The configured servers, and the connection currently in use. */
export class Nodes {
  link: Link | undefined;
  handle: answers.Handle | undefined;
  maxima = answers.MAXIMA;
  /** The reason that the servers reject the configuration, for as long as they do. */
  refusal: string | undefined;
  /** A description of the most recent failure. */
  trouble = "no server has answered";
  /** How long to wait for one node before trying the next. */
  readonly tryMs: number;
  /** When the application last made a call. */
  calledAt = performance.now();
  private connectingAt = -Infinity;
  private readonly patienceMs: number;
  private readonly nodes: Node[];
  /** The node most recently selected or tried. */
  private current: Node | undefined;
  /** The nodes that have failed since a node was last selected. */
  private readonly failed = new Set<Node>();
  /** The certificate error of a node in `failed`, if any. */
  private distrust: string | undefined;
  private isClosed = false;
  /** The connections opened for leader discovery. */
  private readonly probes = new Set<Connection>();
  private refreshing: Connection | undefined;

  constructor(
    private readonly settings: Settings,
    private readonly events: Events,
  ) {
    const fresh = { triedAt: -Infinity, refusedAt: -Infinity, isOpening: false, isStopping: false };
    this.nodes = settings.servers.map((address) => ({ address, ...fresh }));
    this.patienceMs = Math.max(settings.timeoutMs, PATIENCE_MS);
    this.tryMs = settings.timeoutMs / Math.min(this.nodes.length, 3);
  }

  /** Whether the client is using a node for exact decisions, as opposed to local fallback. */
  get isExact(): boolean {
    return this.link?.isLocal === false;
  }

  /** Tries the next node, unless the previous node has had less than `waitMs` to respond. */
  seek(waitMs = this.tryMs): void {
    if (this.isExact || this.isClosed) return;
    const now = performance.now();
    if (this.current?.isOpening && now - this.current.triedAt < waitMs) return;
    // A pending connect keeps the process alive, so an idle client leaves gaps between attempts in
    // which the process can exit.
    if (now - this.calledAt > this.patienceMs && now - this.connectingAt < PAUSE_MS) return;
    let pauseMs = this.refusal === undefined ? PAUSE_MS : REFUSED_PAUSE_MS;
    if (this.link) pauseMs = LOCAL_PAUSE_MS;
    const next = this.current ? this.nodes.indexOf(this.current) + 1 : 0;
    const node = [...this.nodes.slice(next), ...this.nodes.slice(0, next)].find(
      ({ isOpening, isStopping, triedAt }) => !isOpening && !isStopping && now - triedAt >= pauseMs,
    );
    if (node) this.open(node, now);
  }

  /** Closes connections that have been unresponsive for too long, and continues the node search. */
  tick(now: number, isDown: boolean): void {
    for (const node of this.nodes) {
      if (node.connection?.isConnecting) this.connectingAt = now;
      if ((node.isOpening || node.isStopping) && now - node.triedAt > this.patienceMs) {
        node.connection?.close("no answer");
      }
    }
    if (isDown) this.takeLocal(now);
    this.seek(isDown || this.link ? PAUSE_MS : this.tryMs);
  }

  /**
   * Selects a node for local fallback, if any node has recently reported that it cannot decide.
   * Picks the first such node, so that clients with the same server list share that node's local
   * fallback counters.
   */
  takeLocal(now: number): void {
    if (this.link?.isLocal) return;
    for (const node of this.nodes) {
      const { connection, hello, refusedAt, isStopping } = node;
      if (!connection || !hello?.hasLocalAnswers || isStopping) continue;
      if (now - refusedAt > this.settings.timeoutMs) continue;
      this.leave(this.link, "no answer");
      this.take({ node, isLocal: true, connection, hello, session: undefined });
      return;
    }
  }

  /** Requests a session immediately from a local fallback node that has made an exact decision. */
  regain({ node }: Link): void {
    if (!this.isExact && !node.isOpening) this.open(node, performance.now());
  }

  /**
   * Switches from `from` to the leader, if the leader is nearby. Calls in flight complete on the
   * previous node.
   */
  async follow(from: Link, leader: number): Promise<void> {
    const address = await findLeader(this.settings, from.node.address, leader, this.probes);
    const node = this.nodes.find((each) => each.address === address);
    if (!node || node.isOpening || node.isStopping) return;
    if (this.link !== from || this.isClosed) return;

    const now = performance.now();
    this.open(node, now, { from, leader });
    // An idle client does not tick, and a hanging connect would keep the process alive.
    setTimeout(() => {
      if (node.isOpening && node.triedAt === now) node.connection?.close("no answer");
    }, this.patienceMs).unref();
  }

  /** Stops sending calls to `link` and looks for another node. No-op if `link` is not in use. */
  leave(link: Link | undefined, reason: string): void {
    if (!link || link !== this.link) return;
    this.link = undefined;
    if (link.isLocal) link.node.refusedAt = -Infinity;
    this.trouble = `${link.node.address.text}: ${reason}`;
    this.events.lost();
    this.seek();
  }

  /** Prepares the API again, because a policy change can alter a handle without making it stale. */
  refresh({ connection }: Link): void {
    if (this.refreshing === connection) return;
    this.refreshing = connection;
    const done = (): void => {
      this.refreshing = undefined;
    };
    connection.send(Op.prepare, 0, this.writePrepare, {
      answered: (body) => {
        this.handle = answers.handle(body);
        done();
      },
      failed: done,
    });
  }

  /** Closes all connections and stops reconnecting. */
  close(): void {
    this.isClosed = true;
    for (const probe of this.probes) probe.close("the client is closed");
    for (const node of this.nodes) node.connection?.close("the client is closed");
  }

  private readonly writePrepare = (out: Writer): void => {
    requests.prepare(out, this.settings.api, this.settings.className);
  };

  /** Sends HELLO if the connection is new, followed by PREPARE and SESSION. */
  private open(node: Node, now: number, move?: Move): void {
    if (!move) this.current = node;
    node.triedAt = now;
    node.isOpening = true;
    let connection: Connection;
    try {
      connection = node.connection ??= this.connect(node);
    } catch (error) {
      this.fail(node, messageOf(error));
      return;
    }
    const failed = ({ message, code }: answers.Failure): void => {
      this.fail(node, message, code);
    };
    const prepare = (hello: answers.Hello): void => {
      const answered = (body: Reader): void => {
        this.handle = answers.handle(body);
        // Check the node id: behind a load balancer, each connection may reach a different node.
        const replaced = hello.node === move?.leader ? move.from : undefined;
        this.openSession(node, connection, hello, replaced);
      };
      connection.send(Op.prepare, 0, this.writePrepare, { answered, failed });
    };
    if (node.hello) {
      prepare(node.hello);
      return;
    }
    const writeHello = (out: Writer): void => {
      requests.hello(out, "tollkeeper-node", this.settings.credentials.token);
    };
    const answered = (body: Reader): void => {
      prepare((node.hello = answers.hello(body)));
    };
    const flags = Flag.retries | Flag.subjects | Flag.mayReorder | Flag.permitWaits;
    connection.send(Op.hello, flags, writeHello, { answered, failed });
  }

  private openSession(
    node: Node,
    connection: Connection,
    hello: answers.Hello,
    replaced: Link | undefined,
  ): void {
    const take = (session: Session | undefined): void => {
      node.isOpening = false;
      if ((this.isExact && this.link !== replaced) || node.isStopping) return;
      if (this.isExact) this.events.moving();
      this.current = node;
      this.take({ node, isLocal: false, connection, hello, session });
    };
    connection.send(Op.session, 0, () => undefined, {
      answered: (body) => {
        take({ id: answers.session(body), instance: hello.instance, lastSequence: 0 });
      },
      failed: ({ message, code }) => {
        if (code === Code.forbidden) take(undefined);
        else this.fail(node, message, code);
      },
    });
  }

  private take(link: Link): void {
    this.link = link;
    this.maxima = link.hello.maxima;
    this.refusal = this.distrust = undefined;
    this.failed.clear();
    this.events.found();
  }

  private connect(node: Node): Connection {
    const leave = (reason: string): void => {
      if (node === this.link?.node) this.leave(this.link, reason);
    };
    const { credentials } = this.settings;
    const problem = credentials.renew();
    if (problem !== undefined) this.events.unreadable(problem);
    const { token } = credentials;
    return new Connection(node.address, credentials.tls, {
      hasStaleToken: () => {
        const reason = credentials.renewToken();
        if (reason !== undefined) this.events.unreadable(reason);
        return credentials.token !== token;
      },
      stopping: (reason) => {
        node.isStopping = true;
        node.triedAt = performance.now();
        leave(reason);
      },
      closed: (reason, code) => {
        // The node has not failed, so reconnect without a pause.
        if (node.connection?.isStale) node.triedAt = -Infinity;
        node.connection = node.hello = undefined;
        node.isStopping = false;
        if (node.isOpening) this.fail(node, reason, code);
        leave(reason);
      },
    });
  }

  private fail(node: Node, reason: string, code = 0): void {
    node.isOpening = false;
    if (cannotDecide(code)) node.refusedAt = performance.now();
    if (this.link || this.isClosed) return;
    this.trouble = `${node.address.text}: ${reason}`;
    this.failed.add(node);
    if (code === Code.untrusted) this.distrust = this.trouble;
    // One node's certificate error is a setup error only if all other nodes have failed too.
    const distrust = this.failed.size === this.nodes.length ? this.distrust : undefined;
    const refusal = kindOf(code) === "setup" ? this.trouble : distrust;
    if (refusal !== undefined) {
      this.refusal = refusal;
      this.events.refused(refusal);
    }
    this.seek();
  }
}
