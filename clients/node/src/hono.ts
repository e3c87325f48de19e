// Middleware for Hono on Node.

import type { IncomingMessage, OutgoingHttpHeaders, ServerResponse } from "node:http";

import type { Context, Env, MiddlewareHandler } from "hono";

import type { Exchange } from "./exchange";
import { Gate, type MiddlewareOptions } from "./gate";
import { queryOf } from "./parts";

const WITHOUT_BODY = [204, 205, 304];

export type Options<E extends Env = Env> = MiddlewareOptions<Context<E>>;

/** What `@hono/node-server` gives as `c.env`. An upgrade to a WebSocket has no `outgoing`. */
interface Bindings {
  incoming?: IncomingMessage;
  outgoing?: ServerResponse;
  server?: Bindings;
}

/** `app.use(tollkeeper({ api: "shop" }))` limits the routes that come after it. */
export function tollkeeper<E extends Env = Env>(options: Options<E>): MiddlewareHandler<E> {
  const gate = new Gate(options, {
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
    const outcome = await gate.admit(c, exchange);
    if (!outcome.allowed) {
      const { status, headers } = outcome;
      const body = WITHOUT_BODY.includes(status) ? undefined : outcome.body;
      const bytes = body ? new Uint8Array(body) : null;
      if (exchange && outcome.contentType === "") omitContentType(exchange.response);
      return c.newResponse(bytes, status as 429, Object.fromEntries(headers));
    }
    if (exchange) return next();

    // `app.request()` in a test has no response of Node, so the request ends with its handler.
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

/** `@hono/node-server` adds a content type to a response that has none, even without a body. */
function omitContentType(response: ServerResponse): void {
  const writeHead = response.writeHead.bind(response);
  response.writeHead = ((status: number, headers?: OutgoingHttpHeaders) => {
    delete headers?.["content-type"];
    return writeHead(status, headers);
  }) as ServerResponse["writeHead"];
}
