// Compares the codec with the protocol's vectors. Their comments name the values of each frame.

import assert from "node:assert/strict";
import { readdirSync, readFileSync } from "node:fs";
import { test } from "node:test";

import * as answers from "../dist/answers.js";
import * as requests from "../dist/requests.js";
import { Op, Reader, Writer } from "../dist/wire.js";
import { vector, VECTORS } from "./mock.mjs";

const body = (frame, end = frame.length) => new Reader(frame, 16, end);
const handle = answers.handle(body(vector("prepare_answer")));
const verdict = (reader, flags) => answers.verdict(reader, flags, handle);
const read = (name, decode) => decode(body(vector(name)), vector(name).readUInt16LE(6));

function* vectors(folder) {
  for (const file of readdirSync(`${VECTORS}/${folder}`)) {
    const text = readFileSync(`${VECTORS}/${folder}/${file}`, "utf8");
    const all = (field) => [...text.matchAll(new RegExp(`# ${field}: (.*)`, "g"))].map((m) => m[1]);
    const frame = vector(file.replace(".hex", ""), folder);
    if (frame.length < 16) continue;
    yield { file, frame, all, op: frame.readUInt16LE(4), flags: frame.readUInt16LE(6) };
  }
}

function encode(out, { op, flags, all }) {
  const numbers = (field) => all(field).map((value) => Number(value.split(" ")[0]));
  const texts = (field) => all(field).map((value) => JSON.parse(value));
  const u64 = (field) => Buffer.from(BigUint64Array.of(BigInt(all(field)[0] ?? 0)).buffer);
  const [leaseMs] = numbers("lease").map((ns) => ns / 1e6);
  if (op === Op.session) return;
  if (op === Op.hello) return requests.hello(out, texts("client")[0], undefined);
  if (op === Op.prepare) return requests.prepare(out, texts("api")[0], texts("class")[0]);
  const [id] = [...all("permit"), ...all("reservation")];
  if (id) {
    const amounts = texts("meter").map((meter, at) => {
      return { meter, amount: numbers("amount")[at], atLeast: numbers("at least")[at] };
    });
    const hasAmounts = all("count of amounts").length > 0;
    return requests.change(out, Buffer.from(id, "hex"), leaseMs, hasAmounts ? amounts : undefined);
  }
  if (op === Op.reserve) requests.reserve(out, leaseMs, numbers("at least"));
  const values = {
    handle: { id: numbers("handle")[0], layout: u64("layout") },
    presence: numbers("presence")[0],
    costs: numbers("cost"),
    attributes: texts("value"),
  };
  const [deadlineMs, sequence] = [numbers("deadline")[0] / 1e6, numbers("sequence")[0]];
  requests.check(out, values, { flags, deadlineMs, session: u64("session"), sequence });
}

const DECODERS = new Map([
  [Op.error, answers.failure],
  ...Object.entries({
    hello: answers.hello,
    prepare: answers.handle,
    session: answers.session,
    check: verdict,
    peek: verdict,
    reserve: verdict,
    report: answers.reported,
    release: answers.held,
    renew: answers.held,
    prolong: answers.changed,
    settle: answers.changed,
    cancel: answers.changed,
  }).map(([name, decode]) => [Op[name] | Op.answer, decode]),
]);

test("each request has the bytes of its vector", () => {
  const ops = new Set();
  for (const each of vectors("valid")) {
    if (each.op >= Op.answer || !DECODERS.has(each.op | Op.answer)) continue;
    const out = new Writer().begin(each.op, each.flags, 0);
    encode(out, each);
    out.end();
    assert.deepEqual(out.take(), each.frame.fill(0, 8, 16), each.file);
    ops.add(each.op);
  }
  assert.equal(ops.size, 12);
});

test("each answer is read, also with more bytes, and is refused if it is cut anywhere", () => {
  let count = 0;
  for (const { file, frame, op, flags, all } of vectors("valid")) {
    const decode = DECODERS.get(op);
    if (!decode) continue;
    const answer = decode(body(frame), flags);
    assert.deepEqual(decode(body(Buffer.concat([frame, Buffer.alloc(9, 7)])), flags), answer, file);
    for (let end = 16; end < frame.length; end++) {
      assert.throws(() => decode(body(frame, end), flags), /cut off/, `${file} at ${end}`);
    }
    if (decode === verdict) assert.equal(answer.allowed, all("decision")[0] === "1 allow", file);
    if (decode === answers.changed) assert.equal(answer.state, all("state")[0].slice(2), file);
    count += 1;
  }
  assert.ok(count >= 38, `${count} vectors`);
});

test("invalid answers are refused", () => {
  const invalid = [...vectors("invalid")].filter(({ all }) => all("direction")[0] === "answer");
  const known = invalid.filter(({ op }) => DECODERS.has(op));
  assert.ok(known.length >= 5);
  for (const { file, frame, op, flags } of known) {
    assert.throws(() => DECODERS.get(op)(body(frame), flags), Error, file);
  }
});

test("answers have the values of their vectors", () => {
  assert.deepEqual(handle.slots, ["method", "path", "team", "request_id"]);
  assert.deepEqual(handle.staticHeaders, [["Cache-Control", "no-store"]]);
  const full = read("answer_full", verdict);
  assert.deepEqual([full.binding, full.retryAfterMs], ["images_post", 1000]);
  const numbers = {
    allowed: false,
    shadow: false,
    limit: 120,
    remaining: 0,
    resetAfterMs: 120_000,
  };
  assert.deepEqual(full.limits, [{ name: "images_post", window: "", ...numbers }]);
  assert.deepEqual(full.response, {
    status: 429,
    headers: Object.entries({ "X-RateLimit-Limit": "120", "Retry-After": "1" }),
    contentType: "application/json",
    body: Buffer.from('{"error":"too many"}'),
  });
  assert.equal(read("answer_numbers", verdict).limits[1].remaining, Infinity);
  assert.equal(read("answer_never", verdict).retryAfterMs, Infinity);
  assert.equal(read("answer_permit", verdict).permit.expiresAfterMs, 30_000);
  assert.deepEqual(read("reserve_answer", verdict).reservation.granted, [1, 4000]);
  assert.deepEqual(read("prolong_answer", answers.changed).granted, [5500]);
  assert.equal(read("error_stale_handle", answers.failure).handle.id, 4);
});
