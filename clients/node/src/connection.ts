// One connection to one node. It writes frames together, and matches answers to requests. It has
// no deadlines and tries nothing again. Its open socket does not keep the process alive.

import { connect, isIP, type Socket } from "node:net";
import { connect as connectTls, type ConnectionOptions, type TLSSocket } from "node:tls";

import { type Failure, failure } from "./answers";
import { Code, messageOf } from "./errors";
import type { Address } from "./settings";
import { Slots } from "./slots";
import { HEADER_BYTES, Op, Reader, Writer } from "./wire";

const ANSWER_BYTES_MAX = 262_144;
const KEEP_ALIVE_MS = 30_000;

/** One of these is called for each request, unless the connection ends first. */
export interface Receiver {
  /** If it throws, the answer counts as damaged and the connection ends. */
  answered(body: Reader, flags: number): void;
  failed(failure: Failure): void;
}

export interface Events {
  /** The node takes no new requests, but still answers the others. */
  stopping(): void;
  closed(reason: string, code?: number): void;
}

export class Connection {
  isClosed = false;
  private readonly socket: Socket;
  private readonly out = new Writer();
  private readonly pending = new Slots<{ op: number; receiver: Receiver }>();
  private willFlush = false;
  /** The beginning of a frame, and how many more bytes it needs. */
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
      // A server that does not trust this client says so with an alert.
      const isUntrusted =
        Boolean((this.socket as Partial<TLSSocket>).authorizationError) ||
        /^ERR_SSL_.*ALERT/.test(error.code ?? "");
      this.close(messageOf(error), isUntrusted ? Code.untrusted : undefined);
    });
    this.socket.on("close", () => {
      this.close("the server closed the connection");
    });
  }

  /** Until the node has accepted the connection, Node keeps the process alive for it. */
  get isConnecting(): boolean {
    return this.socket.connecting;
  }

  get inFlight(): number {
    return this.pending.size;
  }

  /** `write` must not throw. The frame leaves with all others of this turn of the event loop. */
  send(op: number, flags: number, write: (out: Writer) => void, receiver: Receiver): void {
    if (this.isClosed) return;
    write(this.out.begin(op, flags, this.pending.add({ op, receiver })));
    this.out.end();
    if (this.willFlush) return;
    this.willFlush = true;
    setImmediate(this.flush);
  }

  readonly flush = (): void => {
    this.willFlush = false;
    const frames = this.out.take();
    if (frames.length > 0 && !this.isClosed) this.socket.write(frames);
  };

  close(reason: string, code?: number): void {
    if (this.isClosed) return;
    this.isClosed = true;
    this.socket.destroy();
    this.events.closed(reason, code);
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
      this.events.stopping();
      return;
    }
    const error = op === Op.error ? failure(frame) : undefined;
    if (error && (error.closes || callId === 0)) {
      this.close(error.message, error.code);
      return;
    }
    const request = this.pending.get(callId);
    if (!request || (!error && op !== (request.op | Op.answer))) {
      throw new Error("it belongs to no request");
    }
    this.pending.delete(callId);
    if (error) request.receiver.failed(error);
    else request.receiver.answered(frame, flags);
  }
}

function open(address: Address, tls: ConnectionOptions | undefined): Socket {
  if ("path" in address) return connect({ path: address.path });
  const { host, port } = address;
  const name = isIP(host) ? {} : { servername: host };
  const socket = tls ? connectTls({ ...name, ...tls, host, port }) : connect(port, host);
  return socket.setNoDelay(true).setKeepAlive(true, KEEP_ALIVE_MS);
}
