// Middleware for Express 4 and 5.

import type { Request, RequestHandler } from "express";

import { Gate, type MiddlewareOptions } from "./gate";
import { authorizationOf, queryOf } from "./parts";

export type Options = MiddlewareOptions<Request>;

/** `app.use(tollkeeper({ api: "shop" }))` limits the routes that come after it. */
export function tollkeeper(options: Options): RequestHandler {
  const gate = new Gate(options, {
    method: (request) => request.method,
    // Unlike `originalUrl`, this follows middleware that rewrites the URL.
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
      .then((outcome) => {
        if (outcome.allowed) {
          next();
        } else if (!response.headersSent) {
          response.statusCode = outcome.status;
          for (const [name, value] of outcome.headers) response.setHeader(name, value);
          response.end(outcome.body);
        }
      })
      .catch((error: unknown) => {
        // Express would take `undefined`, "route" and "router" for leave to go on.
        next(typeof error === "object" && error ? error : new Error(String(error)));
      });
  };
}
