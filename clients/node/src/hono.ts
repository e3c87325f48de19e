// Middleware for Hono on Node.js.

import type { IncomingMessage, OutgoingHttpHeaders, ServerResponse } from "node:http";

import type { Context, Env, MiddlewareHandler } from "hono";

import { type Exchange, upgradeOf } from "./exchange";
import { bodyOf, type OnDenied, ownDenial } from "./fetch";
import { demandFunction, Gate, type MiddlewareOptions } from "./gate";
import { followUpgrade } from "./handshake";
import { queryOf } from "./parts";

/** Options for the Hono middleware. */
export type Options<E extends Env = Env> = MiddlewareOptions<Context<E>> & {
  /** Called for each denied request. Return a `Response` to replace the policy's response. */
  onDenied?: OnDenied<Context<E>> | undefined;
};

/** The `c.env` that `@hono/node-server` provides. A WebSocket upgrade has no `outgoing`. */
interface Bindings {
  incoming?: IncomingMessage;
  outgoing?: ServerResponse;
  server?: Bindings;
}

/**
 * Creates Hono middleware that rate limits the routes registered after it.
 *
 * @example
 * `app.use(tollkeeper({ api: "shop" }))`
 */
export function tollkeeper<E extends Env = Env>(given: Options<E>): MiddlewareHandler<E> {
  const { onDenied, ...options } = given;
  demandFunction(onDenied);
  const gate = new Gate<Context<E>>(options, {
    method: (c) => c.req.method,
    path: (c) => c.req.path,
    ip: (c) => bindingsOf(c.env).incoming?.socket.remoteAddress,
    "@query": (c) => queryOf(c.req.url),
    "@cookie": (c) => c.req.header("cookie"),
    "@host": (c) => c.req.url.split("/", 3)[2],
    "@authorization": (c) => c.req.raw.headers.get("authorization") ?? undefined,
  });
  return async function tollkeeper(c, next) {
    const exchange = exchangeOf(c.env);
    const upgrade = exchange ? undefined : upgradeOf(bindingsOf(c.env).incoming);
    const outcome = await gate.admit(c, exchange ?? upgrade, exchange ?? upgrade ?? c.req.raw);
    if (!outcome.allowed) {
      const own = await ownDenial(c, outcome, onDenied);
      if (own) return own;
      const { status, headers } = outcome;
      const hasType = headers.some(([name]) => name.toLowerCase() === "content-type");
      if (exchange && !hasType) omitContentType(exchange.response);
      return c.newResponse(bodyOf(outcome), status as 429, Object.fromEntries(headers));
    }
    if (upgrade)
      followUpgrade(upgrade.socket, { ...outcome, headers: gate.validHeaders(outcome.headers) });
    if (exchange ?? upgrade) return next();

    // There is no Node.js response (as with `app.request()` in tests), so the request ends when its
    // handler returns.
    let status = 500;
    try {
      await next();
      status = c.res.status;
      for (const [name, value] of outcome.headers) c.header(name, value);
    } finally {
      outcome.report?.(status);
      outcome.release?.();
    }
  };
}

function bindingsOf(env: unknown): Bindings {
  const bindings = env as Bindings | undefined;
  return bindings?.server ?? bindings ?? {};
}

function exchangeOf(env: unknown): Exchange | undefined {
  const { incoming, outgoing } = bindingsOf(env);
  return incoming && outgoing && { request: incoming, response: outgoing };
}

/** Removes the content type that `@hono/node-server` adds by default, even if there is no body. */
function omitContentType(response: ServerResponse): void {
  const writeHead = response.writeHead.bind(response);
  response.writeHead = ((status: number, headers?: OutgoingHttpHeaders) => {
    delete headers?.["content-type"];
    return writeHead(status, headers);
  }) as ServerResponse["writeHead"];
}
