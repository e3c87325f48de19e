// Fastify plugin.

import type { FastifyPluginCallback, FastifyReply, FastifyRequest } from "fastify";

import type { Decision } from "./decision";
import { TollkeeperError } from "./errors";
import { upgradeOf } from "./exchange";
import { besideOwnBody, demandFunction, Gate, type MiddlewareOptions } from "./gate";
import { followUpgrade } from "./handshake";
import { authorizationOf } from "./parts";
import { demand } from "./settings";

const HOOKS = ["onRequest", "preValidation", "preHandler"] as const;

/**
 * Splits a request target into its path and query, as Fastify does. A target that does not match
 * gets a 400 response, because some Fastify versions route `*a` and `http://host?/a` to `/a`.
 */
const TARGET = /^(\*$|(?:\w+:\/\/[^/?#]*)?\/[^?#]*)(?:.(.*))?/s;
const TARGET_WITH_SEMICOLON = /^(\*$|(?:\w+:\/\/[^/?#]*)?\/[^?#;]*)(?:.(.*))?/s;

/** Fastify's router settings. Older versions lack them, and always let `;` start the query. */
interface Routing {
  useSemicolonDelimiter?: boolean;
  routerOptions?: Routing;
}

/** Options for the Fastify plugin. */
export type Options = MiddlewareOptions<FastifyRequest> & {
  /**
   * The hook in which to check requests. Defaults to `onRequest`. Use a later hook to read the
   * request body.
   */
  hook?: (typeof HOOKS)[number] | undefined;
  /** Called for each denied request. To send a custom response, return `reply.send(…)`. */
  onDenied?:
    ((request: FastifyRequest, reply: FastifyReply, decision: Decision) => unknown) | undefined;
};

/**
 * A Fastify plugin that rate limits the routes of the registering context and of all its nested
 * plugins.
 *
 * @example
 * `app.register(tollkeeper, { api: "shop" })`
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

  // Use a callback-style hook, which continues only when `next` is called. After an async hook,
  // Fastify may run the handler while a refusal is still being sent.
  const check = (request: FastifyRequest, reply: FastifyReply, next: (e?: Error) => void): void => {
    // `@fastify/websocket` writes its response to the socket, and leaves `reply.raw` unused.
    const upgrade = upgradeOf(request.raw);
    gate
      .admit(request, upgrade ?? { request: request.raw, response: reply.raw })
      .then(async (outcome) => {
        if (outcome.allowed) {
          if (upgrade) {
            const headers = gate.validHeaders(outcome.headers);
            followUpgrade(upgrade.socket, { ...outcome, headers });
          }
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

// Without `skip-override`, the hook would apply only inside this plugin, which has no routes.
Object.assign(tollkeeper, {
  [Symbol.for("skip-override")]: true,
  [Symbol.for("fastify.display-name")]: "tollkeeper",
});
