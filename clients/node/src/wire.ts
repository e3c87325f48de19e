// Constants and little-endian primitives of the binary protocol. A u64 is represented as a number,
// which is exact because counts do not exceed 2^53. Ids stay as bytes, and timestamps are bigints.

/** The size of a frame header: length, opcode, flags and call id. */
export const HEADER_BYTES = 16;
const SLAB_BYTES = 65_536;
const TWO_32 = 2 ** 32;

/** Opcodes. A response's opcode is the request's opcode with the `answer` bit set. */
export const Op = {
  hello: 0x0001,
  ping: 0x0002,
  prepare: 0x0004,
  check: 0x0010,
  peek: 0x0012,
  set: 0x0014,
  adjust: 0x0016,
  report: 0x001a,
  usage: 0x001b,
  release: 0x0020,
  renew: 0x0021,
  settle: 0x0022,
  reserve: 0x0025,
  prolong: 0x0026,
  cancel: 0x0027,
  session: 0x0028,
  wait: 0x0029,
  answer: 0x8000,
  goaway: 0x8003,
  error: 0xffff,
} as const;

/** Frame flags. The entries from `unmatched` onwards appear only in responses. */
export const Flag = {
  numbers: 0x0001,
  rendered: 0x0002,
  deadline: 0x0004,
  requestId: 0x0008,
  noForward: 0x0080,
  chargedAt: 0x0100,
  trailer: 0x0200,
  only: 0x0400,
  resumed: 0x0800,
  mayForgetId: 0x1000,
  canWait: 0x2000,
  longValues: 0x4000,
  lastTry: 0x8000,
  retries: 0x8000,
  subjects: 0x4000,
  mayReorder: 0x2000,
  permitWaits: 0x1000,
  unmatched: 0x0100,
  failedOpen: 0x0200,
  permit: 0x0800,
  reservation: 0x1000,
  waiting: 0x2000,
  subject: 0x4000,
} as const;

/** A cursor over the body of one frame. Every method throws if the frame is truncated. */
export class Reader {
  constructor(
    private readonly buffer: Buffer,
    private at = 0,
    private end = buffer.length,
  ) {}

  /** Advances by `count` bytes and returns the previous offset. */
  skip(count: number): number {
    const at = this.at;
    if (count > this.end - at) throw new Error("the answer is cut off");
    this.at += count;
    return at;
  }

  /** Reads an unsigned 8-bit integer. */
  u8(): number {
    return this.buffer.readUInt8(this.skip(1));
  }

  /** Reads an unsigned 16-bit integer. */
  u16(): number {
    return this.buffer.readUInt16LE(this.skip(2));
  }

  /** Reads an unsigned 32-bit integer. */
  u32(): number {
    return this.buffer.readUInt32LE(this.skip(4));
  }

  /** Reads an unsigned 64-bit integer. 2^64 − 1 (unlimited or unknown) becomes `Infinity`. */
  u64(): number {
    const value = this.u32() + this.u32() * TWO_32;
    return value === 2 ** 64 ? Infinity : value;
  }

  /** Reads a timestamp in nanoseconds, without loss of precision. */
  time(): bigint {
    return this.buffer.readBigUInt64LE(this.skip(8));
  }

  /** Reads a duration in nanoseconds and returns milliseconds. */
  milliseconds(): number {
    return this.u64() / 1e6;
  }

  /** Reads `count` bytes as a copy, so that a retained id does not pin the whole receive buffer. */
  bytes(count: number): Buffer {
    return Buffer.from(this.buffer.subarray(this.skip(count), this.at));
  }

  /** Removes the last `count` bytes from the frame, and returns a copy of them. */
  suffix(count: number): Buffer {
    if (count > this.end - this.at) throw new Error("the answer is cut off");
    this.end -= count;
    return Buffer.from(this.buffer.subarray(this.end, this.end + count));
  }

  /** Reads a Latin-1 string with a 16-bit length prefix. Node.js expects Latin-1 header values. */
  latin1(): string {
    return this.buffer.toString("latin1", this.skip(this.u16()), this.at);
  }

  /** Reads a UTF-8 string with a 16-bit length prefix. */
  text(): string {
    return this.buffer.toString("utf8", this.skip(this.u16()), this.at);
  }

  /** Reads a UTF-8 string with an 8-bit length prefix. */
  name(): string {
    return this.buffer.toString("utf8", this.skip(this.u8()), this.at);
  }

  /** Reads `count` items by calling `item` for each. */
  list<T>(count: number, item: () => T): T[] {
    return Array.from({ length: count }, item);
  }
}

/** Accumulates frames in one buffer, so that a single write sends them all. */
export class Writer {
  private buffer = Buffer.alloc(0);
  private start = 0;
  private at = 0;
  /** The offset of the current frame, relative to `start`. */
  private frame = 0;

  /** Starts a frame. Write the body, and then call `end`. */
  begin(op: number, flags: number, callId: number): this {
    this.frame = this.at - this.start;
    return this.u32(0).u16(op).u16(flags).u64(callId);
  }

  /** Finishes the current frame by filling in its length. */
  end(): void {
    const begin = this.start + this.frame;
    this.buffer.writeUInt32LE(this.at - begin, begin);
  }

  /** Returns the frames written since the last call. The returned bytes are never overwritten. */
  take(): Buffer {
    const frames = this.buffer.subarray(this.start, this.at);
    this.start = this.at;
    return frames;
  }

  /** Writes an unsigned 8-bit integer. */
  u8(value: number): this {
    this.at = this.room(1).writeUInt8(value, this.at);
    return this;
  }

  /** Writes an unsigned 16-bit integer. */
  u16(value: number): this {
    this.at = this.room(2).writeUInt16LE(value, this.at);
    return this;
  }

  /** Writes an unsigned 32-bit integer. */
  u32(value: number): this {
    this.at = this.room(4).writeUInt32LE(value, this.at);
    return this;
  }

  /** Writes an unsigned 64-bit integer. */
  u64(value: number): this {
    return this.u32(value >>> 0).u32(Math.floor(value / TWO_32));
  }

  /** Writes a signed 64-bit integer. */
  i64(value: number): this {
    this.at = this.room(8).writeBigInt64LE(BigInt(value), this.at);
    return this;
  }

  /** Writes a timestamp in nanoseconds. */
  time(value: bigint): this {
    this.at = this.room(8).writeBigUInt64LE(value, this.at);
    return this;
  }

  /** Writes a duration given in milliseconds as nanoseconds. */
  milliseconds(value: number): this {
    return this.u64(Math.round(value * 1e6));
  }

  /** Writes bytes without a length prefix. */
  raw(bytes: Uint8Array): this {
    this.room(bytes.length).set(bytes, this.at);
    this.at += bytes.length;
    return this;
  }

  /** Writes bytes or a UTF-8 string with a 16-bit length prefix. */
  bytes(value: string | Uint8Array): this {
    if (typeof value !== "string") return this.u16(value.length).raw(value);
    const length = this.room(2 + 3 * value.length).write(value, this.at + 2);
    this.u16(length).at += length;
    return this;
  }

  /** Writes a UTF-8 string with an 8-bit length prefix. */
  name(value: string): this {
    return this.u8(Buffer.byteLength(value)).raw(Buffer.from(value));
  }

  private room(count: number): Buffer {
    if (this.at + count > this.buffer.length) {
      const used = this.at - this.start;
      const larger = Buffer.allocUnsafe(Math.max(SLAB_BYTES, 2 * (used + count)));
      this.buffer.copy(larger, 0, this.start, this.at);
      [this.buffer, this.start, this.at] = [larger, 0, used];
    }
    return this.buffer;
  }
}
