// Tells when one of Node's responses gets its status, and when it is over. All three frameworks
// answer through these, whatever their handlers and error handlers do.

import type { IncomingMessage, ServerResponse } from "node:http";
import type { Socket } from "node:net";

/** How long the application has to give a status after the caller has left. */
const STATUS_WAIT_MS = 30_000;

export interface Exchange {
  request: IncomingMessage;
  response: ServerResponse;
}

/** For each socket, what waits for the end of pipelined responses that have not had their turn. */
const pipelined = new WeakMap<Socket, Set<() => void>>();

/** Calls `listener` once, when the response has ended or the caller has left. */
export function onEnd({ request, response }: Exchange, listener: () => void): void {
  if (request.socket.destroyed || response.destroyed || response.writableFinished) {
    listener();
    return;
  }
  // Node emits nothing on a response whose connection closes before the response has the socket.
  const queued = response.socket ? undefined : listenersOf(request.socket);
  const end = (): void => {
    response.off("finish", end).off("close", end);
    queued?.delete(end);
    listener();
  };
  response.on("finish", end).on("close", end);
  queued?.add(end);
}

/** Calls `listener` once, before the status is sent, and also if nobody is left to get it. */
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
  // Once the caller has left, `write` and `end` no longer call `writeHead`.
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
