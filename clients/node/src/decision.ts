// The decision type returned to applications, and the lookup of a request's decision by handlers.

import type { Limit, Rendered, Verdict } from "./answers";
import type { Permit, Reservation } from "./leases";

/** The result of a rate limit check. A denial is a normal result, not an error. */
export interface Decision {
  /** Whether the request may proceed. */
  allowed: boolean;
  /**
   * Whether the server failed open: no exact decision was possible, and the policy allows requests
   * in that case. Also true for a request allowed by local fallback.
   */
  failedOpen: boolean;
  /** Whether a node decided by local fallback, because no exact decision was possible. */
  isLocal?: boolean;
  /**
   * The cluster time of the decision, in nanoseconds. Refunds use this value to identify when the
   * units were charged.
   */
  clusterTime?: string;
  /** The limit that denied the request, or else the limit with the smallest fraction remaining. */
  binding: string | undefined;
  /**
   * How long to wait before retrying. 0 if the request is allowed or the wait is unknown, and
   * `Infinity` if waiting cannot help.
   */
  retryAfterMs: number;
  /** How long to wait before starting an allowed request. Always 0 without the `canWait` option. */
  delayMs: number;
  /** The limits that applied to the request. Empty without the `numbers` option. */
  limits: Limit[];
  /** The units remaining in the binding limit. Requires the `numbers` option. */
  remaining?: number | undefined;
  /**
   * The account of the request's identity, if the policy has one. Requires the `numbers` option.
   */
  account?: string | undefined;
  /** The tier of the request's identity, if the policy has one. Requires the `numbers` option. */
  tier?: string | undefined;
  /** The HTTP status, headers and body defined by the policy. Requires the `response` option. */
  response: Rendered | undefined;
  /**
   * The permit granted by `check` if a concurrency limit applies. Release the permit when the work
   * is done.
   */
  permit: Permit | undefined;
  /** The reservation, present whenever `reserve` allows the request. */
  reservation: Reservation | undefined;
}

/** One middleware's check of a request. */
export interface Asked {
  /** Identifies the servers and the API, excluding the class. */
  target: string;
  question: unknown[];
  verdict: Verdict | undefined;
}

/** The checks made for each request, oldest first. */
export const checks = new WeakMap<object, Asked[]>();

/** Converts a decoded response to a `Decision`, without a permit or reservation. */
export function decision(verdict: Verdict): Decision {
  const { allowed, failedOpen, isLocal, binding, retryAfterMs, delayMs, limits } = verdict;
  const { response, account, tier, handle, bindingIndex } = verdict;
  const window = handle.limits[bindingIndex]?.window;
  const left = limits.find((limit) => limit.name === binding && limit.window === window);
  const numbers = { retryAfterMs, delayMs, limits, remaining: left?.remaining };
  const rest = { account, tier, response, permit: undefined, reservation: undefined };
  const clusterTime = String(verdict.clusterTime);
  return { allowed, failedOpen, isLocal, clusterTime, binding, ...numbers, ...rest };
}

/**
 * Returns the middleware's most recent decision for a request, or `undefined` if no server has
 * decided the request.
 *
 * @param request - An Express, Fastify or upgrade request, a Hono context, or a Fetch `Request`.
 */
export function decisionOf(request: object): Decision | undefined {
  const asked = checks.get(request)?.findLast(({ verdict }) => verdict);
  return asked?.verdict && decision(asked.verdict);
}
