// Middleware for Fetch API handlers (`Request` to `Response`), such as Next.js route handlers.

import type { Header } from "./answers";
import type { Decision } from "./decision";
import { besideOwnBody, demandFunction, Gate, type MiddlewareOptions, type Refusal } from "./gate";
import { queryOf } from "./parts";

const WITHOUT_BODY = [204, 205, 304];
const BODY_METHODS = ["arrayBuffer", "blob", "bytes", "formData", "json", "text"];

/** A callback for denied requests. Return a `Response` to replace the policy's response. */
export type OnDenied<R> = (request: R, decision: Decision) => unknown;

/** Options for the Fetch API middleware. */
export type Options<R extends Request = Request> = MiddlewareOptions<R> & {
  /** Called for each denied request. Return a `Response` to replace the policy's response. */
  onDenied?: OnDenied<R> | undefined;
};

type Handler<R, Rest extends unknown[]> = (
  request: R,
  ...rest: Rest
) => Response | Promise<Response>;

/** Wraps a handler with rate limiting. Additional arguments are passed through to the handler. */
export type Limit<R> = <Rest extends unknown[]>(
  handler: Handler<R, Rest>,
) => (request: R, ...rest: Rest) => Promise<Response>;

/**
 * Creates a function that adds rate limiting to a route handler.
 *
 * A `Request` has no client address, so return `ip` from `attributes` if the policy uses `ip`.
 *
 * @example
 * ```ts
 * const limit = tollkeeper({ api: "shop" });
 * export const POST = limit(handler);
 * ```
 */
export function tollkeeper<R extends Request = Request>(options: Options<R>): Limit<R> {
  const { onDenied, attributes, costs, ...rest } = options;
  demandFunction(onDenied);
  const functions = { attributes: keepingBody(attributes), costs: keepingBody(costs) };
  const gate = new Gate<R>(
    { ...rest, ...functions },
    {
      method: (request) => request.method,
      path: (request) => new URL(request.url).pathname,
      ip: () => undefined,
      "@query": (request) => queryOf(request.url),
      "@cookie": (request) => request.headers.get("cookie") ?? undefined,
      "@host": (request) => request.headers.get("host") ?? new URL(request.url).host,
      "@authorization": (request) => request.headers.get("authorization") ?? undefined,
    },
  );
  return (handler) =>
    async (request, ...more) => {
      const outcome = await gate.admit(request, undefined, request);
      if (!outcome.allowed) return (await ownDenial(request, outcome, onDenied)) ?? denial(outcome);
      let response: Response | undefined;
      try {
        response = await handler(request, ...more);
      } finally {
        outcome.report?.(response?.status ?? 500);
        if (!response?.body) outcome.release?.();
      }
      const { body } = response;
      const held = body && outcome.release ? holding(body, outcome.release, request.signal) : body;
      return withHeaders(new Response(held, response), outcome.headers);
    };
}

/**
 * Calls `onDenied` and returns its response, if any, with the policy's headers added.
 *
 * @internal
 */
export async function ownDenial<R>(
  request: R,
  refusal: Refusal,
  onDenied: OnDenied<R> | undefined,
): Promise<Response | undefined> {
  const own = refusal.decision && (await onDenied?.(request, refusal.decision));
  // Servers replace the global `Response`, so `instanceof` would miss responses from `fetch`.
  if (typeof own !== "object" || own === null || !("status" in own && "body" in own))
    return undefined;
  const response = own as Response;
  return withHeaders(new Response(response.body, response), besideOwnBody(refusal));
}

/**
 * Returns the body of a refusal, or `null` if there is none or the status forbids a body.
 *
 * @internal
 */
export function bodyOf({ status, body }: Refusal): Uint8Array<ArrayBuffer> | null {
  return body && !WITHOUT_BODY.includes(status) ? new Uint8Array(body) : null;
}

function denial(refusal: Refusal): Response {
  return new Response(bodyOf(refusal), { status: refusal.status, headers: refusal.headers });
}

/** Adds `headers` to `response`, without overwriting headers that the application has set. */
function withHeaders(response: Response, headers: Header[]): Response {
  for (const [name, value] of headers) {
    // A value can echo the caller's input, and `set` throws on a line break.
    if (!response.headers.has(name)) response.headers.set(name, value.replace(/[\0\r\n]/g, " "));
  }
  return response;
}

/**
 * Wraps `body` to call `release` once, when the stream ends or fails, or the caller disconnects.
 */
function holding(body: ReadableStream, release: () => void, left: AbortSignal): ReadableStream {
  const { readable, writable } = new TransformStream();
  body.pipeTo(writable, { signal: left }).then(release, release);
  return readable;
}

/**
 * Wraps a callback to read the body from a clone of the request, so the handler can read it too.
 */
function keepingBody<R extends Request, T>(
  given: ((request: R) => T) | undefined,
): ((request: R) => T) | undefined {
  if (typeof given !== "function") return given;
  const get = (request: R, name: string | symbol): unknown => {
    const owner = BODY_METHODS.includes(String(name)) ? request.clone() : request;
    const value: unknown = Reflect.get(owner, name);
    return typeof value === "function" ? value.bind(owner) : value;
  };
  return (request) => given(new Proxy(request, { get }));
}
