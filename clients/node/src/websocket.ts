// Middleware for WebSocket upgrades. Node.js hands an upgrade to the server's `upgrade` listeners
// with a raw socket and no response object, so the other middleware never sees the request.

import type { IncomingMessage } from "node:http";
import type { Duplex } from "node:stream";

import { messageOf, TollkeeperError } from "./errors";
import { hasLeft } from "./exchange";
import { type OnDenied, ownDenial } from "./fetch";
import { demandFunction, Gate, type MiddlewareOptions, type Refusal } from "./gate";
import { errorReply, Handshake, refuse } from "./handshake";
import { authorizationOf } from "./parts";
import { demand } from "./settings";

/**
 * Extracts the path from a request target. A path that starts with `//` or contains `\`
 * does not match, because `new URL` reads a different path than a router that compares text.
 */
const PATH = /^(?:\w+:\/\/[^/?#\\]+)?(\/(?!\/)[^?#\\]*)(?:[?#]|$)/;

/** Options for the WebSocket middleware. */
export type Options = MiddlewareOptions<IncomingMessage> & {
  /** Called for each denied upgrade. Return a `Response` to replace the policy's response. */
  onDenied?: OnDenied<IncomingMessage> | undefined;
};

/** A listener for the `upgrade` event of an HTTP server. */
export type Listener<Result = unknown> = (
  request: IncomingMessage,
  socket: Duplex,
  head: Buffer,
) => Result;

/** Wraps an `upgrade` listener, which is then called only for allowed upgrades. */
export interface Limit {
  (listener: Listener): Listener<Promise<void>>;
  /**
   * Destroys the sockets that are still open, releases their permits, and closes the client unless
   * the application supplied the client. Later upgrades get a 503 response.
   */
  close(): Promise<void>;
}

/**
 * Whether each upgrade has passed its most recent check. Node.js calls all listeners at once, so a
 * second listener must wait for the first listener's decision.
 */
const admissions = new WeakMap<IncomingMessage, Promise<unknown>>();

/**
 * Creates a function that adds rate limiting to an `upgrade` listener. If a concurrency limit
 * applies, the connection holds its permit until the socket closes.
 *
 * @example
 * ```ts
 * const limit = tollkeeper({ api: "chat" });
 * server.on("upgrade", limit((request, socket, head) => {
 *   wss.handleUpgrade(request, socket, head, (ws) => wss.emit("connection", ws, request));
 * }));
 * ```
 */
export function tollkeeper({ onDenied, ...options }: Options): Limit {
  demandFunction(onDenied);
  const upgrades = new Upgrades(options, onDenied);
  const limit = (listener: Listener): Listener<Promise<void>> => {
    demand(typeof listener === "function", "the upgrade listener must be a function");
    return (request, socket, head) => upgrades.handle(listener, request, socket, head);
  };
  return Object.assign(limit, { close: () => upgrades.close() });
}

/** One middleware's upgrades, from the check until the socket closes. */
class Upgrades {
  private readonly gate: Gate<IncomingMessage>;
  private readonly sockets = new Set<Duplex>();
  private readonly checking = new Set<Promise<unknown>>();
  /** The allowed upgrades that still have a report to send or a permit to release. */
  private readonly unfinished = new Set<Handshake>();
  private isClosed = false;

  constructor(
    options: MiddlewareOptions<IncomingMessage>,
    private readonly onDenied: OnDenied<IncomingMessage> | undefined,
  ) {
    this.gate = new Gate(options, {
      method: (request) => request.method,
      path: ({ url = "" }) =>
        PATH.exec(url)?.[1] ?? new TollkeeperError("invalid", "the request's path is ambiguous"),
      ip: (request) => request.socket.remoteAddress,
      "@query": ({ url = "" }) => /^[^?#]*\?([^#]*)/.exec(url)?.[1],
      "@cookie": (request) => request.headers.cookie,
      "@host": (request) => request.headers.host,
      "@authorization": authorizationOf,
    });
  }

  /** Checks an upgrade, and calls `listener` if allowed. Rejects only if `listener` fails. */
  async handle(listener: Listener, ...upgrade: Parameters<Listener>): Promise<void> {
    const [request, socket] = upgrade;
    // Node.js has removed its own listener, so a connection reset would crash the process.
    socket.on("error", () => socket.destroy());
    if (this.isClosed) {
      refuse(socket, errorReply(503));
      return;
    }
    if (!socket.destroyed)
      this.sockets.add(socket.once("close", () => this.sockets.delete(socket)));

    const earlier = admissions.get(request);
    const admission = earlier
      ? earlier.then((hasPassed) => (hasPassed ? this.admit(request, socket) : undefined))
      : this.admit(request, socket);
    admissions.set(request, admission);
    this.checking.add(admission);
    const handshake = await admission;
    this.checking.delete(admission);
    try {
      if (handshake) await listener(...upgrade);
    } catch (error) {
      handshake?.fail();
      throw error;
    }
  }

  async close(): Promise<void> {
    this.isClosed = true;
    for (const socket of this.sockets) socket.destroy();
    // A check that is in flight may still return a permit, which the client must release.
    await Promise.all(this.checking);
    for (const handshake of this.unfinished) handshake.finish();
    await this.gate.close();
  }

  /** Resolves to the handshake of an allowed upgrade. Otherwise closes the socket. */
  private async admit(request: IncomingMessage, socket: Duplex): Promise<Handshake | undefined> {
    try {
      const outcome = await this.gate.admit(request, { request, socket });
      if (!outcome.allowed) {
        await this.deny(request, socket, outcome);
      } else if (hasLeft(socket)) {
        outcome.release?.();
        socket.destroy();
      } else {
        const headers = this.gate.validHeaders(outcome.headers);
        return new Handshake(socket, { ...outcome, headers }, this.unfinished);
      }
    } catch (error) {
      this.gate.log.warn(
        "callback",
        `a callback failed, so an upgrade got 500: ${messageOf(error)}`,
      );
      refuse(socket, errorReply(500));
    }
    return undefined;
  }

  private async deny(request: IncomingMessage, socket: Duplex, refusal: Refusal): Promise<void> {
    const own = await ownDenial(request, refusal, this.onDenied);
    const body = own ? Buffer.from(await own.arrayBuffer()) : refusal.body;
    refuse(socket, own ? { status: own.status, headers: [...own.headers], body } : refusal);
  }
}
