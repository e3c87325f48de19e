// Validates a call's attributes and costs, and orders them for a handle. Values that the server
// would treat as protocol errors are rejected here, because 16 protocol errors close the connection
// that all calls share.

import type { Handle, Maxima } from "./answers";
import { TollkeeperError } from "./errors";
import { isPart, PART_BYTES_MAX } from "./parts";
import type { Values } from "./requests";

const COST_MAX = 2 ** 53;
const LEASE_MS_MAX = 366 * 86_400_000;
/** The maximum size of a frame, excluding its attributes. */
const FIXED_BYTES_MAX = 322;

/**
 * A request's attributes, by name.
 *
 * A value may be a string, `Uint8Array`, finite number, bigint or boolean. A single-element array
 * is treated as its element, and `undefined`, `null` and `[]` are omitted. Any other value fails
 * the call with an `invalid` error. Values are typed as `unknown` because frameworks pass through
 * whatever shape the caller sent in a query or body.
 */
export type Attributes = Readonly<Record<string, unknown>>;

/** Amounts by meter name. Each amount must be an integer from 0 to 2^53. */
export type Amounts = Readonly<Record<string, number | undefined>>;

/** Returns the value of an attribute. Called only for attributes that the policy uses. */
export type Lookup = (name: string) => unknown;

/** Returns an own property of `record`, ignoring inherited properties. */
export function own<T>(
  record: Readonly<Record<string, T>> | undefined,
  name: string,
): T | undefined {
  return record != null && Object.hasOwn(record, name) ? record[name] : undefined;
}

/**
 * Validates a request's attributes and costs, and arranges them in the handle's order. Throws an
 * `invalid` error if a value is not allowed.
 */
export function bind(handle: Handle, maxima: Maxima, lookup: Lookup, given?: Amounts): Values {
  const attributes: (string | Uint8Array)[] = [];
  let presence = 0;
  let bit = 1;
  let isLong = false;
  let frameBytes = FIXED_BYTES_MAX;
  for (const name of handle.slots) {
    const value = attribute(name, lookup(name));
    if (value !== undefined) {
      const bytes = Buffer.byteLength(value);
      frameBytes += 2 + bytes;
      const bytesMax = isPart(name) ? PART_BYTES_MAX : maxima.valueBytes;
      isLong ||= bytes > maxima.valueBytes;
      if (bytes > bytesMax || frameBytes > maxima.frameBytes) {
        throw invalid(`the attribute ${name} is too long: it has ${bytes} bytes`);
      }
      attributes.push(value);
      presence += bit;
    }
    bit *= 2;
  }
  const costs = handle.meters.map((name) => amount(given, name) ?? (name === "requests" ? 1 : 0));
  return { handle, presence, attributes, costs, isLong };
}

/**
 * Returns the amount for `meter`, if given. Throws unless the amount is an integer from 0 to 2^53.
 */
export function amount(amounts: Amounts | undefined, meter: string): number | undefined {
  const value = own(amounts, meter);
  if (value == null) return undefined;
  if (Number.isInteger(value) && value >= 0 && value <= COST_MAX) return value;
  throw invalid(`the amount of ${meter} must be a whole number from 0 to 2^53`);
}

/** Validates a lease duration. Returns 0 if none is given, which lets the server choose. */
export function lease(leaseMs: number | undefined): number {
  if (leaseMs === undefined) return 0;
  if (leaseMs >= 1 && leaseMs <= LEASE_MS_MAX) return leaseMs;
  throw invalid(`a lease must be between 1 ms and 366 days, but is ${leaseMs} ms`);
}

function attribute(name: string, given: unknown): string | Uint8Array | undefined {
  // With several values, there is no way to know which one the application uses. Picking one or
  // joining them would let a caller get a fresh counter for every request.
  const value: unknown = Array.isArray(given) && given.length <= 1 ? given[0] : given;
  if (typeof value === "string" || value instanceof Uint8Array) return value;
  if (value == null) return undefined;
  if (typeof value === "boolean" || typeof value === "bigint") return String(value);
  if (typeof value === "number" && Number.isFinite(value)) return String(value);
  if (value instanceof TollkeeperError) throw value;
  throw invalid(`the attribute ${name} is not one text, number or boolean`);
}

/** Creates an error of kind `invalid`. */
export function invalid(message: string): TollkeeperError {
  return new TollkeeperError("invalid", message);
}
