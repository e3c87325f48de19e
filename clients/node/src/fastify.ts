// A plugin for Fastify.

import type { FastifyPluginCallback, FastifyReply, FastifyRequest } from "fastify";

import type { Decision } from "./decision";
import { TollkeeperError } from "./errors";
import { besideOwnBody, demandFunction, Gate, type MiddlewareOptions } from "./gate";
import { authorizationOf } from "./parts";
import { demand } from "./settings";

const HOOKS = ["onRequest", "preValidation", "preHandler"] as const;

/**
 * The path of a request's target, and what Fastify takes for its query. Other targets get 400,
 * because some versions route `*a` and `http://host?/a` to `/a`.
 */
const TARGET = /^(\*$|(?:\w+:\/\/[^/?#]*)?\/[^?#]*)(?:.(.*))?/s;
const TARGET_WITH_SEMICOLON = /^(\*$|(?:\w+:\/\/[^/?#]*)?\/[^?#;]*)(?:.(.*))?/s;

/** Old versions have no such setting, and always let `;` begin the query. */
interface Routing {
  useSemicolonDelimiter?: boolean;
  routerOptions?: Routing;
}

export type Options = MiddlewareOptions<FastifyRequest> & {
  /** When to check. The default is `onRequest`. The later hooks can read the body. */
  hook?: (typeof HOOKS)[number] | undefined;
  /** Gets each denial. To answer it yourself, return `reply.send(…)`. */
  onDenied?:
    ((request: FastifyRequest, reply: FastifyReply, decision: Decision) => unknown) | undefined;
};

/**
 * `app.register(tollkeeper, { api: "shop" })` limits the routes of the context that registers it,
 * and of all plugins within that.
 */
export const tollkeeper: FastifyPluginCallback<Options> = (app, options, registered) => {
  const { hook = "onRequest", onDenied, ...rest } = options;
  const { useSemicolonDelimiter = true, routerOptions } = app.initialConfig as Routing;
  const hasSemicolon = useSemicolonDelimiter || routerOptions?.useSemicolonDelimiter === true;
  const target = hasSemicolon ? TARGET_WITH_SEMICOLON : TARGET;
  let gate: Gate<FastifyRequest>;
  try {
    demand(HOOKS.includes(hook), `hook must be one of ${HOOKS.join(", ")}`);
    demandFunction(onDenied);
    gate = new Gate(rest, {
      method: (request) => request.method,
      path: ({ url }) =>
        target.exec(url)?.[1] ?? new TollkeeperError("invalid", "the request has no path"),
      ip: (request) => request.ip,
      "@query": ({ url }) => target.exec(url)?.[2],
      "@cookie": (request) => request.headers.cookie,
      "@host": (request) => request.hostname,
      "@authorization": (request) => authorizationOf(request.raw),
    });
  } catch (error) {
    registered(error as Error);
    return;
  }

  // After an async hook Fastify may go on to the handler while a refusal is still being sent. With
  // a callback it goes on only when that is called.
  const check = (request: FastifyRequest, reply: FastifyReply, next: (e?: Error) => void): void => {
    gate
      .admit(request, { request: request.raw, response: reply.raw })
      .then(async (outcome) => {
        if (outcome.allowed) {
          next();
          return;
        }
        if (onDenied && outcome.decision && !reply.sent) {
          reply.code(outcome.status).headers(Object.fromEntries(besideOwnBody(outcome)));
          if ((await onDenied(request, reply, outcome.decision)) === true) return;
        }
        if (reply.sent) return;
        reply.code(outcome.status).headers(Object.fromEntries(outcome.headers)).send(outcome.body);
      })
      .catch((error: unknown) => {
        next(typeof error === "object" && error ? (error as Error) : new Error(String(error)));
      });
  };
  app.addHook(hook as "onRequest", check);
  app.addHook("onClose", () => gate.close());
  registered();
};

// Without `skip-override`, the hook would only be in force within this plugin, which has no routes.
Object.assign(tollkeeper, {
  [Symbol.for("skip-override")]: true,
  [Symbol.for("fastify.display-name")]: "tollkeeper",
});
