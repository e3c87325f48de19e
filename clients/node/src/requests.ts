// Encodes request bodies (SPEC.md, section 5). All values must already be validated.

import type { Handle } from "./answers";
import { Flag, type Writer } from "./wire";

const ALL_LIMITS = 0xffff;
/** The size of a trailer without its idempotency key: a timestamp and the key's length. */
const TRAILER_FIXED_BYTES = 8 + 2;

/** A call's attributes and costs, in the order that the handle defines. */
export interface Values {
  handle: Handle;
  presence: number;
  attributes: (string | Uint8Array)[];
  costs: number[];
  /** Whether the request needs the LONG_VALUES flag. */
  isLong: boolean;
}

/** A request's flags, and the fields that are sent if DEADLINE or REQUEST_ID is set. */
export interface Stamp {
  flags: number;
  deadlineMs: number;
  session: Uint8Array;
  sequence: number;
}

/** A number of units for one meter. */
export interface Amount {
  meter: string;
  amount: number;
  /** The minimum acceptable amount. Used only by PROLONG. */
  atLeast?: number;
}

/** A validated adjustment, ready to encode. A timestamp of 0 or an empty `requestId` is absent. */
export interface Adjustment {
  flags: number;
  units: number;
  chargedClusterNs: bigint;
  chargedWallNs: bigint;
  requestId: string;
}

/** Encodes a HELLO request for protocol version 1. */
export function hello(out: Writer, client: string, token: string | undefined): void {
  out.raw(Buffer.from("TOLL")).u16(1).u16(1).name(client);
  out.u8(token === undefined ? 0 : 1).bytes(token ?? "");
}

/** Encodes a PING request with an empty payload. */
export function ping(out: Writer): void {
  out.bytes("");
}

/** Encodes a PREPARE request. An empty `className` prepares the whole API. */
export function prepare(out: Writer, api: string, className: string): void {
  out.name(api).name(className);
}

/** Encodes a CHECK, PEEK, REPORT or USAGE request, or the second part of a RESERVE request. */
export function check(out: Writer, values: Values, stamp: Stamp): void {
  out.u32(values.handle.id).u32(values.presence).raw(values.handle.layout).u8(values.costs.length);
  if (stamp.flags & Flag.deadline) out.milliseconds(stamp.deadlineMs);
  if (stamp.flags & Flag.requestId) out.raw(stamp.session).u64(stamp.sequence);
  for (const cost of values.costs) out.u64(cost);
  for (const value of values.attributes) out.bytes(value);
}

/** Encodes a WAIT request. With a timeout of 0, the check leaves the queue. */
export function wait(out: Writer, ticket: Uint8Array, timeoutMs: number): void {
  out.raw(ticket).milliseconds(timeoutMs);
}

/** Encodes a SET request that zeroes the limit at index `limit`, or all limits by default. */
export function reset(out: Writer, values: Values, stamp: Stamp, limit = ALL_LIMITS): void {
  out.u32(values.handle.id).u32(values.presence).raw(values.handle.layout).u64(0).u16(limit);
  if (stamp.flags & Flag.requestId) out.raw(stamp.session).u64(stamp.sequence);
  for (const value of values.attributes) out.bytes(value);
}

/** Encodes an ADJUST request for the limit at index `limit`, or for all limits by default. */
export function adjust(
  out: Writer,
  values: Values,
  stamp: Stamp,
  adjustment: Adjustment,
  limit = ALL_LIMITS,
): void {
  const { units, chargedClusterNs, chargedWallNs, requestId } = adjustment;
  out.u32(values.handle.id).u32(values.presence).raw(values.handle.layout).i64(units).u16(limit);
  if (stamp.flags & Flag.requestId) out.raw(stamp.session).u64(stamp.sequence);
  if (stamp.flags & Flag.chargedAt) out.time(chargedClusterNs);
  for (const value of values.attributes) out.bytes(value);

  if (stamp.flags & Flag.trailer) {
    out.time(chargedWallNs).bytes(requestId);
    out.u32(TRAILER_FIXED_BYTES + Buffer.byteLength(requestId));
  }
}

/** Encodes the first part of a RESERVE request. `check` encodes the rest. */
export function reserve(out: Writer, leaseMs: number, minimums: number[]): void {
  out.milliseconds(leaseMs).u8(minimums.length);
  for (const minimum of minimums) out.u64(minimum);
}

/**
 * Encodes a RELEASE, RENEW, PROLONG, SETTLE or CANCEL request. Omit the fields that the operation
 * does not use.
 */
export function change(out: Writer, id: Uint8Array, leaseMs?: number, amounts?: Amount[]): void {
  out.raw(id);
  if (leaseMs !== undefined) out.milliseconds(leaseMs);
  if (amounts === undefined) return;
  out.u8(amounts.length);
  for (const { meter, amount, atLeast } of amounts) {
    out.u64(amount);
    if (atLeast !== undefined) out.u64(atLeast);
    out.name(meter);
  }
}
