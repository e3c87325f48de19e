// A wrapper for handlers from `Request` to `Response`, such as the route handlers of Next.js.

import type { Header } from "./answers";
import type { Decision } from "./decision";
import { besideOwnBody, demandFunction, Gate, type MiddlewareOptions, type Refusal } from "./gate";
import { queryOf } from "./parts";

const WITHOUT_BODY = [204, 205, 304];
const BODY_METHODS = ["arrayBuffer", "blob", "bytes", "formData", "json", "text"];

/** Gets each denial. If it returns no response, the policy's follows. */
export type OnDenied<R> = (request: R, decision: Decision) => unknown;

export type Options<R extends Request = Request> = MiddlewareOptions<R> & {
  onDenied?: OnDenied<R> | undefined;
};

type Handler<R, Rest extends unknown[]> = (
  request: R,
  ...rest: Rest
) => Response | Promise<Response>;

export type Limit<R> = <Rest extends unknown[]>(
  handler: Handler<R, Rest>,
) => (request: R, ...rest: Rest) => Promise<Response>;

/**
 * `export const POST = limit(handler)` limits one route. A `Request` has no address, so return `ip`
 * from `attributes` if the policy reads it.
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
      const outcome = await gate.admit(request, undefined);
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

/** @internal */
export async function ownDenial<R>(
  request: R,
  refusal: Refusal,
  onDenied: OnDenied<R> | undefined,
): Promise<Response | undefined> {
  const own = refusal.decision && (await onDenied?.(request, refusal.decision));
  // Servers replace the global `Response`, so `instanceof` would miss those that `fetch` makes.
  if (typeof own !== "object" || own === null || !("status" in own && "body" in own))
    return undefined;
  const response = own as Response;
  return withHeaders(new Response(response.body, response), besideOwnBody(refusal));
}

/** @internal */
export function bodyOf({ status, body }: Refusal): Uint8Array<ArrayBuffer> | null {
  return body && !WITHOUT_BODY.includes(status) ? new Uint8Array(body) : null;
}

function denial(refusal: Refusal): Response {
  return new Response(bodyOf(refusal), { status: refusal.status, headers: refusal.headers });
}

/** A header that the application has set itself stays as it is. */
function withHeaders(response: Response, headers: Header[]): Response {
  for (const [name, value] of headers) {
    // A value can repeat what the caller has sent, and `set` throws at a line end.
    if (!response.headers.has(name)) response.headers.set(name, value.replace(/[\0\r\n]/g, " "));
  }
  return response;
}

/** Calls `release` once, when the body has ended or failed, or the caller has left. */
function holding(body: ReadableStream, release: () => void, left: AbortSignal): ReadableStream {
  const { readable, writable } = new TransformStream();
  body.pipeTo(writable, { signal: left }).then(release, release);
  return readable;
}

/** Lets a function read the body from a copy of the request. */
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
