// Middleware for Express 4 and 5.

import type { Request, RequestHandler, Response } from "express";

import type { Decision } from "./decision";
import { besideOwnBody, demandFunction, Gate, type MiddlewareOptions } from "./gate";
import { authorizationOf, queryOf } from "./parts";

/** Options for the Express middleware. */
export type Options = MiddlewareOptions<Request> & {
  /**
   * Called for each denied request, and may be async. The policy's response is sent afterwards,
   * unless the callback has sent the response headers or returns `true`.
   */
  onDenied?: ((request: Request, response: Response, decision: Decision) => unknown) | undefined;
};

/**
 * Creates Express middleware that rate limits the routes registered after it.
 *
 * @example
 * `app.use(tollkeeper({ api: "shop" }))`
 */
export function tollkeeper({ onDenied, ...options }: Options): RequestHandler {
  demandFunction(onDenied);
  const gate = new Gate(options, {
    method: (request) => request.method,
    // Unlike `originalUrl`, these fields reflect URL rewrites by earlier middleware.
    path: (request) => request.baseUrl + request.path,
    ip: (request) => request.ip,
    "@query": (request) => queryOf(request.url),
    "@cookie": (request) => request.headers.cookie,
    "@host": (request) => request.hostname,
    "@authorization": authorizationOf,
  });
  return function tollkeeper(request, response, next) {
    gate
      .admit(request, { request, response })
      .then(async (outcome) => {
        if (outcome.allowed) {
          next();
          return;
        }
        if (onDenied && outcome.decision && !response.headersSent) {
          for (const [name, value] of besideOwnBody(outcome)) response.setHeader(name, value);
          response.statusCode = outcome.status;
          if ((await onDenied(request, response, outcome.decision)) === true) return;
        }
        if (response.headersSent) return;
        response.statusCode = outcome.status;
        for (const [name, value] of outcome.headers) response.setHeader(name, value);
        response.end(outcome.body);
      })
      .catch((error: unknown) => {
        // Express would treat `undefined`, "route" and "router" as instructions to continue
        // routing.
        next(typeof error === "object" && error ? error : new Error(String(error)));
      });
  };
}
