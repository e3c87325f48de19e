// Decodes response bodies (SPEC.md, sections 5 to 7). Every decoder throws on malformed input.

import { Flag, Reader } from "./wire";

const LAYOUT_DETAIL = 4;
const LEADER_DETAIL = 6;
const FROM_MEMORY = 0xffff_ffff;
const LOCAL = 0xffff_fffe;
const NO_BODY = 0xffff_ffff;
const STATES = ["open", "denied", "closed", "expired", "unknown"] as const;

/** An HTTP header. */
export type Header = [name: string, value: string];
/**
 * The state of a reservation after `prolong`, `settle` or `cancel`.
 *
 * - `open`: the lease restarted, and the requested totals were fully or partly granted.
 * - `denied`: the lease restarted, but the requested totals were not granted.
 * - `closed`: the reservation was settled or canceled.
 * - `expired`: the lease had already ended. `prolong` has no effect, but `settle` and `cancel`
 *   still take effect.
 * - `unknown`: nothing changed. The reservation was already closed, or the server has no record of
 *   the reservation.
 */
export type ReservationState = (typeof STATES)[number];

/** Protocol limits on frame size, requests in flight and attribute size. */
export interface Maxima {
  frameBytes: number;
  inFlight: number;
  valueBytes: number;
}

/** The client's own protocol limits. A server can only lower these limits. */
export const MAXIMA: Maxima = { frameBytes: 65_536, inFlight: 256, valueBytes: 1024 };

/** The server's handshake response. */
export interface Hello {
  instance: string;
  /** The Raft node id, or 0 for a standalone node. */
  node: number;
  /** Whether the node supports local fallback. */
  hasLocalAnswers: boolean;
  maxima: Maxima;
}

/** A prepared API: the names and field order that its requests and responses use. */
export interface Handle {
  id: number;
  layout: Uint8Array;
  policyVersion: number;
  allowsWhenUnavailable: boolean;
  countsReports: boolean;
  deniedStatus: number;
  slots: string[];
  meters: string[];
  limits: { name: string; window: string }[];
  headers: string[];
  staticHeaders: Header[];
}

/** The state of one limit that applied to a request. Unlimited or unknown values are `Infinity`. */
export interface Limit {
  /** The limit's name in the policy. */
  name: string;
  /** The window's name, such as `minute`, if the limit has several windows. Otherwise empty. */
  window: string;
  /** Whether this limit allows the request. */
  allowed: boolean;
  /** Whether the limit is in shadow mode, which counts requests but never denies them. */
  shadow: boolean;
  /** The quota, in units of the limit's meter. */
  limit: number;
  /** The number of units remaining. */
  remaining: number;
  /** The time until the quota is fully replenished, or until the window ends. */
  resetAfterMs: number;
}

/**
 * The HTTP response that the policy defines for a decision. Send the headers to the caller even if
 * the request is allowed.
 */
export interface Rendered {
  /** The HTTP status code. */
  status: number;
  /** The response headers, such as the rate limit headers. */
  headers: Header[];
  /** The media type of the body, or an empty string if there is none. */
  contentType: string;
  /** The response body, if any. */
  body: Uint8Array | undefined;
}

/** The id and remaining lifetime of a permit or reservation. */
export interface Lease {
  id: Uint8Array;
  expiresAfterMs: number;
}

/** A decoded decision, including the internal fields that `Decision` omits. */
export interface Verdict {
  handle: Handle;
  allowed: boolean;
  unmatched: boolean;
  failedOpen: boolean;
  isLocal: boolean;
  isFromMemory: boolean;
  /** Whether the request was counted in the Raft log or against a node's quota share. */
  isCounted: boolean;
  clusterTime: bigint;
  policyVersion: number;
  binding: string | undefined;
  /** The index of the binding limit in `handle.limits`. */
  bindingIndex: number;
  retryAfterMs: number;
  delayMs: number;
  limits: Limit[];
  response: Rendered | undefined;
  permit: Lease | undefined;
  reservation: (Lease & { granted: number[] }) | undefined;
  account: string | undefined;
  tier: string | undefined;
  /** Present if the denial is provisional, because the check waits for a permit. */
  ticket: Uint8Array | undefined;
}

/** The result of extending, settling or canceling a reservation. */
export interface Changed {
  state: ReservationState;
  expiresAfterMs: number;
  granted: number[];
}

/** A decoded error response. */
export interface Failure {
  code: number;
  closes: boolean;
  message: string;
  /** The replacement for a stale handle. */
  handle: Handle | undefined;
  /** The leader's Raft node id, from a NOT_LEADER error. */
  leader: number | undefined;
}

/** Decodes a HELLO response. */
export function hello(body: Reader): Hello {
  if (body.u16() !== 1) throw new Error("the server chose another version than 1");
  body.skip(6);
  const hasLocalAnswers = (body.u32() & 1) === 1;
  body.skip(4);
  const instance = body.bytes(16).toString("hex");
  const node = body.u64();
  body.name();
  body.name();
  const sent = new Map(body.list(body.u16(), () => [body.u16(), body.u64()] as const));
  const smaller = (code: number, ours: number): number => Math.min(sent.get(code) ?? ours, ours);
  const maxima = {
    frameBytes: smaller(2, MAXIMA.frameBytes),
    inFlight: smaller(5, MAXIMA.inFlight),
    valueBytes: smaller(14, MAXIMA.valueBytes),
  };
  return { instance, node, hasLocalAnswers, maxima };
}

/** Decodes a PREPARE response. */
export function handle(body: Reader): Handle {
  const id = body.u32();
  const allowsWhenUnavailable = body.u8() === 1;
  const countsReports = body.u8() === 1;
  const deniedStatus = status(body);
  const layout = body.bytes(8);
  const policyVersion = version(body);
  body.name();
  body.name();
  const slots = body.list(atMost(32, body.u8()), () => {
    body.skip(2);
    return body.name();
  });
  const meters = body.list(atMost(16, body.u8()), () => body.name());
  const limits = body.list(body.u16(), () => {
    body.skip(10);
    return { name: body.name(), window: body.name() };
  });
  const headers = body.list(atMost(64, body.u8()), () => body.name());
  const staticHeaders = body.list(body.u8(), (): Header => [body.name(), body.latin1()]);
  const names = { slots, meters, limits, headers, staticHeaders };
  return {
    id,
    layout,
    policyVersion,
    allowsWhenUnavailable,
    countsReports,
    deniedStatus,
    ...names,
  };
}

/** Decodes a SESSION response and returns the session id. */
export function session(body: Reader): Uint8Array {
  const id = body.bytes(8);
  body.skip(16);
  return id;
}

/** Decodes a CHECK, PEEK or RESERVE response. `flags` says which optional sections are present. */
export function verdict(body: Reader, flags: number, handle: Handle): Verdict {
  const decision = body.u8();
  if (decision !== 1 && decision !== 2) throw new Error(`${decision} is not a decision`);
  const ticket = decision === 2 && flags & Flag.waiting ? body.suffix(8) : undefined;
  const retryKind = body.u8();
  const bindingIndex = body.u16();
  const binding = handle.limits[bindingIndex]?.name;
  const position = body.u32();
  const policyVersion = version(body);
  const isCounted = body.u64() !== 0 || position === FROM_MEMORY;
  const clusterTime = body.time();
  const retry = body.milliseconds();
  const delayMs = decision === 1 && retryKind === 1 ? retry : 0;
  return {
    handle,
    allowed: decision === 1,
    unmatched: (flags & Flag.unmatched) !== 0,
    failedOpen: (flags & Flag.failedOpen) !== 0,
    isLocal: position === LOCAL,
    isFromMemory: position === FROM_MEMORY,
    isCounted,
    clusterTime,
    policyVersion,
    binding,
    bindingIndex,
    retryAfterMs: decision === 1 ? 0 : retryKind === 2 ? Infinity : Math.ceil(retry),
    delayMs,
    limits: flags & Flag.numbers ? numbers(body, handle) : [],
    response: flags & Flag.rendered ? rendered(body, handle) : undefined,
    permit: flags & Flag.permit ? lease(body) : undefined,
    reservation:
      flags & Flag.reservation
        ? { ...lease(body), granted: body.list(body.u8(), () => body.u64()) }
        : undefined,
    account: (flags & Flag.subject && body.text()) || undefined,
    tier: (flags & Flag.subject && body.text()) || undefined,
    ticket,
  };
}

/** Decodes a WAIT response and returns whether to send the check again now. */
export function isReady(body: Reader): boolean {
  return body.u8() !== 0;
}

/** Decodes a REPORT, SET or ADJUST response and returns the number of counters affected. */
export function reported(body: Reader): number {
  const counters = body.u32();
  body.skip(28);
  return counters;
}

/** A caller's usage of one counter. */
export interface OwnLimit {
  /** The limit's name. */
  name: string;
  /** The route, class or entry, if the limit has a separate counter for each. */
  scope?: string;
  /** The meter that the limit counts. */
  meter: string;
  /** The quota, or `null` if unlimited. */
  limit: number | null;
  /** The number of units used. */
  used: number;
  /** The number of units remaining, or `null` if unlimited. */
  remaining: number | null;
  /** The window length in seconds, if any. */
  window_seconds: number | null;
  /** When the quota is fully replenished, as Unix time in seconds. */
  reset: number | null;
}

/**
 * A caller's current usage, as returned by `Client.usage`. Includes only limits that count this
 * caller separately from other callers, so the result is safe to show to the caller.
 */
export interface Usage {
  /** The limits that apply to the caller. */
  limits: OwnLimit[];
}

/** Decodes a USAGE response. */
export function usage(body: Reader): Usage {
  return JSON.parse(body.bytes(body.u32()).toString()) as Usage;
}

/**
 * Decodes a RELEASE or RENEW response. Returns the units released or the nanoseconds granted,
 * respectively, or 0 if the permit was not held.
 */
export function held(body: Reader): number {
  const number = body.u64();
  body.skip(32);
  return number;
}

/** Decodes a PROLONG, SETTLE or CANCEL response. */
export function changed(body: Reader): Changed {
  const state = STATES[body.u8() - 1];
  if (state === undefined) throw new Error("the state of the reservation is not known");
  body.skip(31);
  const expiresAfterMs = body.milliseconds();
  return { state, expiresAfterMs, granted: body.list(body.u8(), () => body.u64()) };
}

/** Decodes an ERROR response. */
export function failure(body: Reader): Failure {
  const code = body.u16();
  const closes = (body.u8() & 1) === 1;
  const detailKind = body.u8();
  body.skip(12);
  const message = `${body.text()} (error 0x${code.toString(16).padStart(4, "0")})`;
  const detail = body.bytes(body.u32());
  const hasHandle = detailKind === LAYOUT_DETAIL && detail.length > 0;
  return {
    code,
    closes,
    message,
    handle: hasHandle ? handle(new Reader(detail)) : undefined,
    leader: detailKind === LEADER_DETAIL ? new Reader(detail).u64() : undefined,
  };
}

function numbers(body: Reader, handle: Handle): Limit[] {
  body.skip(8);
  return body.list(body.u16(), () => {
    const names = handle.limits[body.u16()];
    if (names === undefined) throw new Error("the answer has a limit that the API does not have");
    const allowed = body.u8() === 1;
    body.skip(1);
    const shadow = (body.u32() & 1) === 1;
    const [limit, remaining] = [body.u64(), body.u64()];
    body.skip(16);
    return { ...names, allowed, shadow, limit, remaining, resetAfterMs: body.milliseconds() };
  });
}

function rendered(body: Reader, handle: Handle): Rendered {
  const code = status(body);
  const low = body.u32();
  const high = body.u32();
  const headers: Header[] = [];
  const bits = high === 0 ? 32 - Math.clz32(low) : 64;
  for (let bit = 0; bit < bits; bit++) {
    if (((bit < 32 ? low : high) & (1 << (bit % 32))) === 0) continue;
    const name = handle.headers[bit];
    if (name === undefined) throw new Error("the answer has a header that the API does not have");
    headers.push([name, body.latin1()]);
  }
  const contentType = body.latin1();
  const length = body.u32();
  const content = length === NO_BODY ? undefined : body.bytes(length);
  return { status: code, headers, contentType, body: content };
}

function lease(body: Reader): Lease {
  return { id: body.bytes(16), expiresAfterMs: body.milliseconds() };
}

function status(body: Reader): number {
  const code = body.u16();
  if (code < 200 || code > 599) throw new Error(`${code} is not the status of a response`);
  return code;
}

/** Reads a policy version and folds it into 53 bits. Suitable only for detecting changes. */
function version(body: Reader): number {
  const low = body.u32();
  const high = body.u32();
  return low + ((high ^ (high >>> 21)) & 0x1f_ffff) * 2 ** 32;
}

function atMost(maximum: number, count: number): number {
  if (count > maximum) throw new Error(`a list has ${count} items, but ${maximum} are allowed`);
  return count;
}
