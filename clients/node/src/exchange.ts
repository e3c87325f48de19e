// Observes the status and completion of a Node.js HTTP response. Express, Fastify and Hono all
// respond through this object, regardless of what their handlers and error handlers do.

import type { IncomingMessage, ServerResponse } from "node:http";
import type { Socket } from "node:net";
import type { Duplex } from "node:stream";

/** How long to wait for the application to set a status after the caller disconnects. */
export const STATUS_WAIT_MS = 30_000;

/** A Node.js HTTP request and its response. */
export interface Exchange {
  request: IncomingMessage;
  response: ServerResponse;
}

/** An upgrade request, which has a raw socket instead of a response. */
export interface Upgrade {
  request: IncomingMessage;
  socket: Duplex;
}

/** For each socket, the end listeners of pipelined responses that are still queued. */
const pipelined = new WeakMap<Socket, Set<() => void>>();

/** Calls `listener` once, when the response finishes or the caller disconnects. */
export function onEnd(exchange: Exchange | Upgrade, listener: () => void): void {
  if (!("response" in exchange)) {
    onLeave(exchange.socket, listener);
    return;
  }
  const { request, response } = exchange;
  if (request.socket.destroyed || response.destroyed || response.writableFinished) {
    listener();
    return;
  }
  // Node.js emits no event on a queued response if the connection closes before the response is
  // assigned the socket.
  const queued = response.socket ? undefined : listenersOf(request.socket);
  const end = (): void => {
    response.off("finish", end).off("close", end);
    queued?.delete(end);
    listener();
  };
  response.on("finish", end).on("close", end);
  queued?.add(end);
}

/** Calls `listener` once, just before the status is sent, even if the caller has disconnected. */
export function onStatus(exchange: Exchange, listener: (status: number) => void): void {
  const { response } = exchange;
  let isTold = false;
  let timer: NodeJS.Timeout | undefined;
  const tell = (status = response.statusCode): void => {
    if (isTold) return;
    isTold = true;
    clearTimeout(timer);
    listener(status);
  };
  if (response.headersSent) {
    tell();
    return;
  }
  // After the caller disconnects, `write` and `end` no longer call `writeHead`, so wrap all three.
  const methods = response as unknown as Record<string, (...args: unknown[]) => unknown>;
  for (const name of ["writeHead", "write", "end"]) {
    const original = methods[name];
    methods[name] = function (this: unknown, ...args) {
      tell(name === "writeHead" ? Number(args[0]) : undefined);
      return original?.apply(this, args);
    };
  }
  onEnd(exchange, () => {
    if (!isTold) timer = setTimeout(tell, STATUS_WAIT_MS).unref();
  });
}

/** Returns the upgrade if Node.js handed `request` to an `upgrade` listener. */
export function upgradeOf(request: IncomingMessage | undefined): Upgrade | undefined {
  if (!request || !("upgrade" in request) || request.upgrade !== true) return undefined;
  return { request, socket: request.socket };
}

/** Returns whether the caller of an upgrade has disconnected, or has closed its side. */
export function hasLeft(socket: Duplex): boolean {
  return socket.destroyed || socket.readableEnded;
}

function onLeave(socket: Duplex, listener: () => void): void {
  if (hasLeft(socket)) {
    listener();
    return;
  }
  const leave = (): void => {
    socket.off("end", leave).off("close", leave);
    listener();
  };
  socket.on("end", leave).on("close", leave);
}

function listenersOf(socket: Socket): Set<() => void> {
  const known = pipelined.get(socket);
  if (known) return known;
  const listeners = new Set<() => void>();
  pipelined.set(socket, listeners);
  socket.once("close", () => {
    for (const listener of listeners) listener();
  });
  return listeners;
}
