// The parts of a request from which a policy takes attributes (SPEC.md, section 5.3).

import type { IncomingMessage } from "node:http";

const PART_BYTES_MAX = 1024;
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

export function queryOf(url: string): string | undefined {
  const at = url.indexOf("?");
  return at < 0 ? undefined : url.slice(at + 1);
}

/** `headers` has only the first of several. Requests of HTTP/2 and of tests have nothing else. */
export function authorizationOf(request: Partial<IncomingMessage>): string | undefined {
  const all = request.headersDistinct?.authorization;
  return all && all.length > 1 ? all.join(",") : request.headers?.authorization;
}
