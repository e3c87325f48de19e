// Validates the arguments of `Client.adjust` and converts them to wire values.

import type { Adjustment } from "./requests";
import { invalid } from "./values";
import { Flag } from "./wire";

const UNITS_MAX = 2 ** 53;
const REQUEST_ID_BYTES_MAX = 255;
const TIME_NS_MAX = 2n ** 64n - 1n;
const NS_PER_MS = 1_000_000n;

/** Options for `Client.adjust`. */
export interface AdjustOptions {
  /**
   * The limit to adjust: `NAME`, or `NAME.WINDOW` if the limit has several windows. By default, all
   * applicable limits are adjusted.
   */
  limit?: string | undefined;
  /**
   * In a `split` chain (spillover billing), adjusts only `limit` and not the limits that follow in
   * the chain. Requires `limit`.
   */
  only?: boolean | undefined;
  /** For refunds only: the decision that charged the units, or the time of the charge. */
  charged?: { clusterTime?: string | undefined } | Date | undefined;
  /** An idempotency key of 1 to 255 bytes. With a key, the call is safe to retry after an error. */
  requestId?: string | undefined;
}

/** Validates an adjustment. Throws an `invalid` error if the units or options are not allowed. */
export function adjustment(units: number, options: AdjustOptions): Adjustment {
  const { limit, only, charged, requestId } = options;
  if (!Number.isInteger(units) || Math.abs(units) > UNITS_MAX) {
    throw invalid(`the units must be a whole number from -2^53 to 2^53, but are ${units}`);
  }
  if (only && limit === undefined) throw invalid("`only` needs a limit");
  if (charged !== undefined && units > 0) throw invalid("only a refund may have `charged`");
  if (requestId !== undefined && !isRequestId(requestId)) {
    throw invalid(`a request id must be a text of 1 to ${REQUEST_ID_BYTES_MAX} bytes`);
  }

  const chargedNs = charged === undefined ? 0n : nanosecondsOf(charged);
  const chargedWallNs = charged instanceof Date ? chargedNs : 0n;
  const chargedClusterNs = charged instanceof Date ? 0n : chargedNs;

  let flags = only ? Flag.only : 0;
  if (chargedClusterNs > 0n) flags |= Flag.chargedAt;
  if (chargedWallNs > 0n || requestId) flags |= Flag.trailer;

  return { flags, units, chargedClusterNs, chargedWallNs, requestId: requestId ?? "" };
}

function isRequestId(id: unknown): boolean {
  return typeof id === "string" && id !== "" && Buffer.byteLength(id) <= REQUEST_ID_BYTES_MAX;
}

function nanosecondsOf(charged: AdjustOptions["charged"]): bigint {
  const isDate = charged instanceof Date;
  const digits = String(isDate ? charged.getTime() : charged?.clusterTime);
  if (/^\d+$/.test(digits)) {
    const nanoseconds = BigInt(digits) * (isDate ? NS_PER_MS : 1n);
    if (nanoseconds > 0n && nanoseconds <= TIME_NS_MAX) return nanoseconds;
  }
  throw invalid("`charged` must be a decision, or the Date of the charge");
}
