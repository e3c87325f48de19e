// The HTTP response to an upgrade request. The application writes this response as raw bytes, so
// the middleware intercepts the socket's writes to read the status and add the policy's headers.

import { STATUS_CODES } from "node:http";
import type { Duplex } from "node:stream";

import type { Header, Rendered } from "./answers";
import { hasLeft, STATUS_WAIT_MS } from "./exchange";
import type { Pass } from "./gate";

/** The status to report if the application never sends one. nginx logs the same status. */
const NO_RESPONSE = 499;
const STATUS_END = "HTTP/1.1 101".length;
const FRAMING = ["connection", "content-length", "transfer-encoding"];

type Reply = Pick<Rendered, "status" | "headers" | "body">;

/** Builds a response whose body is the reason phrase of `status`. */
export function errorReply(status: 500 | 503): Reply {
  const headers: Header[] = [["Content-Type", "text/plain; charset=utf-8"]];
  return { status, headers, body: Buffer.from(STATUS_CODES[status] ?? "") };
}

/** Sends a complete response and closes the socket, even if the caller keeps its own side open. */
export function refuse(socket: Duplex, { status, headers, body }: Reply): void {
  if (!socket.writable) {
    socket.destroy();
    return;
  }
  const fields: Header[] = [
    ...headers.filter(([name]) => !FRAMING.includes(name.toLowerCase())),
    ["Connection", "close"],
    ["Content-Length", String(body?.length ?? 0)],
  ];
  const head = `HTTP/1.1 ${status} ${STATUS_CODES[status] ?? "Denied"}${lines(fields)}\r\n\r\n`;
  const bytes = Buffer.concat([Buffer.from(head, "latin1"), body ?? Buffer.alloc(0)]);
  socket.end(bytes, () => socket.destroy());
}

/** Follows an allowed upgrade that a framework routes like an ordinary request. */
export function followUpgrade(socket: Duplex, pass: Pass): void {
  const handshake = new Handshake(socket, pass, new Set());
  if (hasLeft(socket)) {
    handshake.finish();
    socket.destroy();
  }
}

/** An allowed upgrade. Reports the status once, and releases the permit once. */
export class Handshake {
  private report: Pass["report"];
  private release: Pass["release"];
  private readonly headers: Header[];
  /** The first bytes of the response, up to the end of the status code. */
  private start = "";
  private timer: NodeJS.Timeout | undefined;

  /** @param unfinished - Contains this handshake until the report and the release are sent. */
  constructor(
    private readonly socket: Duplex,
    { headers, report, release }: Pass,
    private readonly unfinished: Set<Handshake>,
  ) {
    this.report = report;
    this.release = release;
    this.headers = headers;
    unfinished.add(this);
    this.interceptWrites();
    // An HTTP server leaves a socket half open when the caller closes, which would hold the permit.
    if (release) socket.once("end", () => socket.end());
    socket.once("finish", this.handleEnd).once("close", this.handleEnd);
  }

  /** Closes the socket, after sending a 500 unless the application has begun its own response. */
  fail(): void {
    if (this.start !== "") {
      this.socket.destroy();
      return;
    }
    this.sendReport(500);
    refuse(this.socket, errorReply(500));
  }

  /** Sends the report and the release now, if they are still pending. */
  finish(): void {
    this.sendReport(NO_RESPONSE);
    this.handleEnd();
  }

  private readonly handleEnd = (): void => {
    this.release?.();
    this.release = undefined;
    // A caller must not avoid the report of a failed login by disconnecting early.
    if (this.report) this.timer ??= setTimeout(this.finish.bind(this), STATUS_WAIT_MS).unref();
    else this.unfinished.delete(this);
  };

  private sendReport(status: number): void {
    this.report?.(status);
    this.report = undefined;
    clearTimeout(this.timer);
    if (!this.release) this.unfinished.delete(this);
  }

  private interceptWrites(): void {
    const methods = this.socket as unknown as Record<string, (...args: unknown[]) => unknown>;
    for (const name of ["write", "end"]) {
      const original = methods[name];
      methods[name] = (...args) => {
        if (this.start.length < STATUS_END) args[0] = this.handleChunk(args[0], args[1]);
        return original?.apply(this.socket, args);
      };
    }
  }

  /** Reads the status from one of the first chunks. Returns the chunk to write in its place. */
  private handleChunk(chunk: unknown, encoding: unknown): unknown {
    if (typeof chunk !== "string" && !(chunk instanceof Uint8Array)) return chunk;
    const named = typeof encoding === "string" && Buffer.isEncoding(encoding) ? encoding : "utf8";
    const bytes = typeof chunk === "string" ? Buffer.from(chunk, named) : Buffer.from(chunk);
    const isFirst = this.start === "";
    this.start += bytes.toString("latin1", 0, STATUS_END - this.start.length);
    const status = /^HTTP\/1\.\d (\d{3})/.exec(this.start)?.[1];
    if (status === undefined) return chunk;
    this.sendReport(Number(status));

    // Headers that arrive in several writes are left alone, because a later write may set any name.
    const end = isFirst ? bytes.indexOf("\r\n\r\n") : -1;
    if (end < 0) return chunk;
    const own = bytes.toString("latin1", 0, end).toLowerCase();
    const added = this.headers.filter(([name]) => !own.includes(`\r\n${name.toLowerCase()}:`));
    const parts = [
      bytes.subarray(0, end),
      Buffer.from(lines(added), "latin1"),
      bytes.subarray(end),
    ];
    return Buffer.concat(parts);
  }
}

function lines(headers: Header[]): string {
  return headers.map(([name, value]) => `\r\n${name}: ${value}`).join("");
}
