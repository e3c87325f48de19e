// Finds the node that calls go to, and knows what the servers have said about the API.
//
// A node is taken when it has granted a session, because in a cluster that needs a quorum. The
// connection to a node that was left stays open, so that its late answers still arrive.
//
// If no node decides exactly, one that has said so is taken for local answers. The search goes on.

import * as answers from "./answers";
import { Connection } from "./connection";
import { cannotDecide, Code, kindOf, messageOf } from "./errors";
import { findLeader } from "./leader";
import * as requests from "./requests";
import type { Address, Settings } from "./settings";
import { Flag, Op, type Reader, type Writer } from "./wire";

/** The shortest time between two tries of one node, and the same after it refused the setup. */
const PAUSE_MS = 100;
const REFUSED_PAUSE_MS = 500;
/** The same while a node gives local answers. */
const LOCAL_PAUSE_MS = 1000;
/** How long a silent connection is kept at least. A server may take 2 s to answer a token. */
const PATIENCE_MS = 3000;

export interface Session {
  id: Uint8Array;
  instance: string;
  lastSequence: number;
}

/** A node that takes calls. There is a new one each time a node is taken. */
export interface Link {
  node: Node;
  /** The node cannot decide exactly, so each call is a last try. */
  isLocal: boolean;
  connection: Connection;
  hello: answers.Hello;
  /** A local link has none, and a principal that may only peek gets none. */
  session: Session | undefined;
}

interface Node {
  address: Address;
  connection?: Connection | undefined;
  hello?: answers.Hello | undefined;
  triedAt: number;
  /** When it last said that it cannot decide. */
  refusedAt: number;
  isOpening: boolean;
  isStopping: boolean;
}

/** A change from a link that works to the node with the number `leader`. */
interface Move {
  from: Link;
  leader: number;
}

export interface Events {
  found(): void;
  /** The leader is about to replace a node that works. */
  moving(): void;
  lost(): void;
  refused(reason: string): void;
  unreadable(reason: string): void;
}

export class Nodes {
  link: Link | undefined;
  handle: answers.Handle | undefined;
  maxima = answers.MAXIMA;
  /** Why the servers refuse the setup, as long as they do. */
  refusal: string | undefined;
  /** What went wrong last. */
  trouble = "no server has answered";
  /** How long one node may stay silent before the next one is asked. */
  readonly tryMs: number;
  /** When the application made its latest call. */
  calledAt = performance.now();
  private connectingAt = -Infinity;
  private readonly patienceMs: number;
  private readonly nodes: Node[];
  /** The node that was taken or tried last. */
  private current: Node | undefined;
  /** The nodes that have failed since one was last taken, and a wrong certificate among them. */
  private readonly failed = new Set<Node>();
  private distrust: string | undefined;
  private isClosed = false;
  /** The connections of the search for the leader. */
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

  get isExact(): boolean {
    return this.link?.isLocal === false;
  }

  /** Tries the next node, unless the one before it has had less than `waitMs` to answer. */
  seek(waitMs = this.tryMs): void {
    if (this.isExact || this.isClosed) return;
    const now = performance.now();
    if (this.current?.isOpening && now - this.current.triedAt < waitMs) return;
    // An idle client leaves gaps between connections that hang, in which the process can end.
    if (now - this.calledAt > this.patienceMs && now - this.connectingAt < PAUSE_MS) return;
    let pauseMs = this.refusal === undefined ? PAUSE_MS : REFUSED_PAUSE_MS;
    if (this.link) pauseMs = LOCAL_PAUSE_MS;
    const next = this.current ? this.nodes.indexOf(this.current) + 1 : 0;
    const node = [...this.nodes.slice(next), ...this.nodes.slice(0, next)].find(
      ({ isOpening, isStopping, triedAt }) => !isOpening && !isStopping && now - triedAt >= pauseMs,
    );
    if (node) this.open(node, now);
  }

  /** Ends the connections that have been silent for too long, and goes on seeking. */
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
   * Takes a node for local answers, if one has lately said that it cannot decide. It is the first
   * such node, so that all clients with the same list meet in its private counters.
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

  /** Asks the node of a local link for a session now, because it has decided exactly. */
  regain({ node }: Link): void {
    if (!this.isExact && !node.isOpening) this.open(node, performance.now());
  }

  /** Takes the leader in place of `from`, if it is near. Calls in flight end where they are. */
  async follow(from: Link, leader: number): Promise<void> {
    const address = await findLeader(this.settings, from.node.address, leader, this.probes);
    const node = this.nodes.find((each) => each.address === address);
    if (!node || node.isOpening || node.isStopping) return;
    if (this.link !== from || this.isClosed) return;

    const now = performance.now();
    this.open(node, now, { from, leader });
    // An idle client has no ticks, and a connection that hangs would keep the process alive.
    setTimeout(() => {
      if (node.isOpening && node.triedAt === now) node.connection?.close("no answer");
    }, this.patienceMs).unref();
  }

  /** Stops sending calls to the node of `link`. */
  leave(link: Link | undefined, reason: string): void {
    if (!link || link !== this.link) return;
    this.link = undefined;
    if (link.isLocal) link.node.refusedAt = -Infinity;
    this.trouble = `${link.node.address.text}: ${reason}`;
    this.events.lost();
    this.seek();
  }

  /** Prepares the API again. A policy can change what a handle says without making it stale. */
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

  close(): void {
    this.isClosed = true;
    for (const probe of this.probes) probe.close("the client is closed");
    for (const node of this.nodes) node.connection?.close("the client is closed");
  }

  private readonly writePrepare = (out: Writer): void => {
    requests.prepare(out, this.settings.api, this.settings.className);
  };

  /** Sends HELLO if the connection is new, then PREPARE and SESSION. */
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
        // Behind a balancer, each connection may lead to another node.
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
    connection.send(Op.hello, Flag.retries | Flag.subjects, writeHello, { answered, failed });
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
    return new Connection(node.address, credentials.tls, {
      stopping: () => {
        node.isStopping = true;
        node.triedAt = performance.now();
        leave("the server is stopping");
      },
      closed: (reason, code) => {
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
    // A wrong certificate of one node counts only if all other nodes fail too.
    const distrust = this.failed.size === this.nodes.length ? this.distrust : undefined;
    const refusal = kindOf(code) === "setup" ? this.trouble : distrust;
    if (refusal !== undefined) {
      this.refusal = refusal;
      this.events.refused(refusal);
    }
    this.seek();
  }
}
