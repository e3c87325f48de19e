// Extracts the parts of an HTTP request from which a policy derives attributes (SPEC.md, section
// 5.3).

import type { IncomingMessage } from "node:http";

/** The maximum size of a request part. */
export const PART_BYTES_MAX = 8192;
/** Replaces an oversized part. The server rejects the request only if a limit needs the part. */
const UNREADABLE = "(unreadable value)";

/** The reserved attribute name of a raw request part. */
export type Part = "@query" | "@cookie" | "@host" | "@authorization";

/** Returns whether `name` refers to a raw request part. */
export function isPart(name: string): name is Part {
  return name === "@query" || name === "@cookie" || name === "@host" || name === "@authorization";
}

/** Encodes a part for sending. Node.js decodes the request line and headers as Latin-1. */
export function sendablePart(text: string | undefined): string | Uint8Array | undefined {
  if (!text) return undefined;
  return text.length > PART_BYTES_MAX ? UNREADABLE : Buffer.from(text, "latin1");
}

/**
 * Escapes characters that a router treats literally, but that would make the server split or remove
 * a path segment.
 */
export function sendablePath(path: unknown): unknown {
  if (typeof path !== "string") return path;
  return path.replaceAll("\\", "%5C").replace(/(\/(?:\.|%2e){0,2});/gi, "$1%3B");
}

/**
 * Rewrites `.` and `..` segments so that the server treats them as ordinary text. The server
 * resolves dot segments, whereas a router may match them as parameters. Returns `undefined` if the
 * path has no dot segments.
 */
export function dotsAsText(path: unknown): string | undefined {
  if (typeof path !== "string") return undefined;
  const asText = path.replace(/\/(?:\.|%2e){1,2}(?=\/|$)/gi, "/...");
  return asText === path ? undefined : asText;
}

/** Returns the query string without the leading `?`, or `undefined` if the URL has none. */
export function queryOf(url: string): string | undefined {
  const at = url.indexOf("?");
  return at < 0 ? undefined : url.slice(at + 1);
}

/**
 * Returns all `Authorization` values, joined by commas. `headers` keeps only the first value, but
 * HTTP/2 requests and test requests have no `headersDistinct`.
 */
export function authorizationOf(request: Partial<IncomingMessage>): string | undefined {
  const all = request.headersDistinct?.authorization;
  return all && all.length > 1 ? all.join(",") : request.headers?.authorization;
}

/**
 * Returns whether proxy headers list client addresses and the framework's `ip` is not among them.
 */
export function isFromUntrustedProxy({ headers }: IncomingMessage, ip: string): boolean {
  const named = [headers["x-forwarded-for"], headers.forwarded, headers["x-real-ip"]];
  if (named.every((value) => value === undefined)) return false;
  const words = named
    .join()
    .replaceAll("::ffff:", "")
    .split(/[\s,;="[\]]+/);
  const own = ip.replace("::ffff:", "");
  return !words.some((word) => word === own || word.startsWith(`${own}:`));
}
