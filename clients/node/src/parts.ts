// The parts of a request from which a policy takes attributes (SPEC.md, section 5.3).

import type { IncomingMessage } from "node:http";

export const PART_BYTES_MAX = 8192;
/** The server refuses a request with this only if a limit needs the part. */
const UNREADABLE = "(unreadable value)";

export type Part = "@query" | "@cookie" | "@host" | "@authorization";

export function isPart(name: string): name is Part {
  return name === "@query" || name === "@cookie" || name === "@host" || name === "@authorization";
}

/** What is sent for a part. Node gives each byte of a request's head as one character. */
export function sendablePart(text: string | undefined): string | Uint8Array | undefined {
  if (!text) return undefined;
  return text.length > PART_BYTES_MAX ? UNREADABLE : Buffer.from(text, "latin1");
}

/** Escapes what is text to a router, but would make the server split or remove a segment. */
export function sendablePath(path: unknown): unknown {
  if (typeof path !== "string") return path;
  return path.replaceAll("\\", "%5C").replace(/(\/(?:\.|%2e){0,2});/gi, "$1%3B");
}

/**
 * The server takes a segment `.` or `..` for a step, while a router may take it for a parameter.
 * If a path has such segments, this returns one that the server reads as that router does.
 */
export function dotsAsText(path: unknown): string | undefined {
  if (typeof path !== "string") return undefined;
  const asText = path.replace(/\/(?:\.|%2e){1,2}(?=\/|$)/gi, "/...");
  return asText === path ? undefined : asText;
}

export function queryOf(url: string): string | undefined {
  const at = url.indexOf("?");
  return at < 0 ? undefined : url.slice(at + 1);
}

/** `headers` has only the first of several. Requests of HTTP/2 and of tests have nothing else. */
export function authorizationOf(request: Partial<IncomingMessage>): string | undefined {
  const all = request.headersDistinct?.authorization;
  return all && all.length > 1 ? all.join(",") : request.headers?.authorization;
}

/** Whether a proxy names callers, and the address that the framework gives is none of them. */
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
