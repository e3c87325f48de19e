// A pipelined connection to one node. Coalesces writes and matches responses to requests, but does
// not handle timeouts or retries.

import { connect, isIP, type Socket } from "node:net";
import { connect as connectTls, type ConnectionOptions, type TLSSocket } from "node:tls";

import { type Failure, failure } from "./answers";
import { Code, messageOf } from "./errors";
import type { Address } from "./settings";
import { Slots } from "./slots";
import { HEADER_BYTES, Op, Reader, Writer } from "./wire";

const ANSWER_BYTES_MAX = 262_144;
const KEEP_ALIVE_MS = 30_000;
/** More WAITs than this without a response mean that the server is faulty. */
const WAITS_MAX = 30_000;
const ROTATED = "the token has been rotated";

/** Callbacks for one request. At most one is called. */
export interface Receiver {
  /**
   * Handles a successful response. Throwing marks the response as malformed and closes the
   * connection.
   */
  answered(body: Reader, flags: number): void;
  /** Handles an error response. */
  failed(failure: Failure): void;
  /** Called if the connection closes before the response arrives. */
  closed?(): void;
}

/** Callbacks for changes in the connection's state. */
export interface Events {
  /** Called when the node stops accepting new requests. Requests in flight still get responses. */
  stopping(reason: string): void;
  /** Returns whether the token has changed since the connection was opened. */
  hasStaleToken?(): boolean;
  /** Called once when the connection closes, before the callbacks of pending requests. */
  closed(reason: string, code?: number): void;
}

/** A TCP, TLS or Unix socket connection. Once open, the socket does not keep the process alive. */
export class Connection {
  isClosed = false;
  /** Whether the token has been replaced. The connection then closes after its last response. */
  isStale = false;
  private readonly socket: Socket;
  private readonly out = new Writer();
  private readonly pending = new Slots<{ op: number; receiver: Receiver }>();
  /** The number of WAIT requests in `pending`. */
  private waits = 0;
  private willFlush = false;
  /** The chunks of an incomplete frame, which needs `missingBytes` more bytes. */
  private parts: Buffer[] = [];
  private missingBytes = 0;

  constructor(
    address: Address,
    tls: ConnectionOptions | undefined,
    private readonly events: Events,
  ) {
    this.socket = open(address, tls).unref();
    this.socket.on("data", (chunk: Buffer) => {
      try {
        this.read(chunk);
      } catch (error) {
        this.close(`damaged answer: ${messageOf(error)}`);
      }
    });
    this.socket.on("error", (error: NodeJS.ErrnoException) => {
      // A server that does not trust the client's certificate sends a TLS alert.
      const isUntrusted =
        Boolean((this.socket as Partial<TLSSocket>).authorizationError) ||
        /^ERR_SSL_.*ALERT/.test(error.code ?? "");
      this.close(messageOf(error), isUntrusted ? Code.untrusted : undefined);
    });
    this.socket.on("close", () => {
      this.close("the server closed the connection");
    });
  }

  /** Whether the socket is still connecting, during which Node.js keeps the process alive. */
  get isConnecting(): boolean {
    return this.socket.connecting;
  }

  /** The number of requests awaiting a response, except WAITs, which servers do not count. */
  get inFlight(): number {
    return this.pending.size - this.waits;
  }

  /**
   * Queues a request. All frames queued in one event loop iteration are written together. `write`
   * must not throw.
   */
  send(op: number, flags: number, write: (out: Writer) => void, receiver: Receiver): void {
    if (this.isClosed) return;
    write(this.out.begin(op, flags, this.pending.add({ op, receiver })));
    this.out.end();
    if (op === Op.wait && ++this.waits > WAITS_MAX) this.close("no answer");
    if (this.willFlush) return;
    this.willFlush = true;
    setImmediate(this.flush);
  }

  /** Writes the queued frames to the socket now. */
  readonly flush = (): void => {
    this.willFlush = false;
    const frames = this.out.take();
    if (frames.length > 0 && !this.isClosed) this.socket.write(frames);
  };

  /** Destroys the socket and calls `Events.closed`. Idempotent. */
  close(reason: string, code?: number): void {
    if (this.isClosed) return;
    this.isClosed = true;
    this.socket.destroy();
    this.events.closed(reason, code);
    for (const { receiver } of this.pending.values()) receiver.closed?.();
  }

  private read(chunk: Buffer): void {
    let bytes = chunk;
    if (this.parts.length > 0) {
      this.parts.push(chunk);
      this.missingBytes -= chunk.length;
      if (this.missingBytes > 0) return;
      bytes = Buffer.concat(this.parts);
      this.parts = [];
    }
    for (let at = 0; at < bytes.length && !this.isClosed;) {
      const left = bytes.length - at;
      const length = left < 4 ? HEADER_BYTES : bytes.readUInt32LE(at);
      if (length < HEADER_BYTES || length > ANSWER_BYTES_MAX) {
        throw new Error(`a frame cannot have ${length} bytes; is this the binary port?`);
      }
      if (left < length) {
        this.parts = [bytes.subarray(at)];
        this.missingBytes = length - left;
        return;
      }
      this.deliver(new Reader(bytes, at + 4, at + length));
      at += length;
    }
  }

  private deliver(frame: Reader): void {
    const op = frame.u16();
    const flags = frame.u16();
    const callId = frame.u64();
    if (op === Op.goaway) {
      this.events.stopping("the server is stopping");
      return;
    }
    let error = op === Op.error ? failure(frame) : undefined;
    if (error && (error.closes || callId === 0)) {
      this.close(error.message, error.code);
      return;
    }
    const request = this.pending.get(callId);
    if (!request || (!error && op !== (request.op | Op.answer))) {
      throw new Error("it belongs to no request");
    }
    this.pending.delete(callId);
    if (request.op === Op.wait) this.waits -= 1;
    // When a token is replaced, its connections stay open but lose their permissions. Treat that
    // like a shutdown, so that the request is retried on a new connection.
    if (error?.code === Code.forbidden && (this.isStale ||= !!this.events.hasStaleToken?.())) {
      error = { ...error, code: Code.shuttingDown, message: ROTATED };
      this.events.stopping(ROTATED);
    }
    if (error) request.receiver.failed(error);
    else request.receiver.answered(frame, flags);
    if (this.isStale && this.inFlight === 0) this.close(ROTATED);
  }
}

function open(address: Address, tls: ConnectionOptions | undefined): Socket {
  if ("path" in address) return connect({ path: address.path });
  const { host, port } = address;
  const name = isIP(host) ? {} : { servername: host };
  const socket = tls ? connectTls({ ...name, ...tls, host, port }) : connect(port, host);
  return socket.setNoDelay(true).setKeepAlive(true, KEEP_ALIVE_MS);
}
