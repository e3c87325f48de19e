// Waiting for a permit, in the cases that the shared scenarios cannot produce.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { tollkeeper } from "tollkeeper/fetch";

import { Flag } from "../dist/wire.js";
import { answering, clientOf, error, mock, until, vector } from "./mock.mjs";

const TICKET = Buffer.from("ffeeddccbbaa9988", "hex");
const CAN_WAIT = { canWait: true };
const LOG_INDEX_AT = 32;
const silent = () => {};
const isResumed = (check) => (check.readUInt16LE(6) & Flag.resumed) !== 0;
const sequence = (check) => check.readBigUInt64LE(49);
const leavesQueue = (wait) => wait.readBigUInt64LE(24) === 0n;

function provisionalDenial() {
  const frame = Buffer.concat([vector("answer_terse_deny"), TICKET]);
  frame.writeUInt32LE(frame.length);
  frame.writeUInt16LE(frame.readUInt16LE(6) | Flag.waiting, 6);
  return frame;
}

function waitAnswer(ready) {
  return Buffer.from([17, 0, 0, 0, 0x29, 0x80, ...Buffer.alloc(10), ready]);
}

/** Denies each first attempt provisionally, and passes the others to `resumed`. */
const queueing = (resumed) => (check) => (isResumed(check) ? resumed() : provisionalDenial());

test("a resumed check has the ticket and a new sequence", async (t) => {
  const responses = [waitAnswer(0), waitAnswer(0), error(0x0204)];
  const check = queueing(() => vector("answer_permit"));
  const server = await mock(t, { check, wait: () => responses.shift() });
  assert.ok((await clientOf(t, server).check({}, CAN_WAIT)).permit);
  const [first, second] = server.seen.check;
  assert.deepEqual([second.subarray(-8), sequence(second)], [TICKET, sequence(first) + 1n]);
  assert.deepEqual(
    server.seen.wait.map((wait) => wait.subarray(16, 24)),
    [TICKET, TICKET, TICKET],
  );
});

for (const ready of [0, 1]) {
  test(`a server that answers ready = ${ready} at once causes no busy loop`, async (t) => {
    const server = await mock(t, { check: provisionalDenial, wait: () => waitAnswer(ready) });
    const client = clientOf(t, server);
    const beganAt = performance.now();
    const decision = client.check({}, CAN_WAIT);
    await sleep(200);
    await client.close();
    assert.equal((await decision).allowed, false);
    assert.ok(server.seen.wait.length <= 3 + (performance.now() - beganAt) / 5);
  });
}

test("after a WAIT without a response, the check leaves that node", async (t) => {
  const first = await mock(t, { check: provisionalDenial, wait: silent });
  const second = await mock(t, { check: () => vector("answer_permit") });
  const client = clientOf(t, [first, second], { timeoutMs: 3000 });
  assert.ok((await client.check({}, CAN_WAIT)).permit);
  assert.deepEqual(second.seen.check.map(isResumed), [true]);
  await until(() => first.seen.wait.some(leavesQueue));
});

test("close denies a waiting check, and releases what its attempt wins", async (t) => {
  const server = await mock(t, { check: queueing(silent), wait: () => waitAnswer(1) });
  const client = clientOf(t, server);
  const decision = client.check({}, CAN_WAIT);
  await until(() => server.seen.check.length === 2);
  const closed = client.close();
  server.sockets[0].write(answering(server.seen.check[1], vector("answer_permit")));
  await closed;
  assert.deepEqual([(await decision).allowed, server.seen.release.length], [false, 1]);
});

test("an aborted Fetch request leaves the queue, and reaches no callback", async (t) => {
  const server = await mock(t, { check: provisionalDenial, wait: silent });
  const limit = tollkeeper({ client: clientOf(t, server), onDenied: assert.fail });
  const caller = new AbortController();
  const response = limit(assert.fail)(new Request("http://localhost/", { signal: caller.signal }));
  await until(() => server.seen.wait.length === 1);
  caller.abort();
  assert.equal((await response).status, 429);
  await until(() => server.seen.wait.some(leavesQueue));
});

for (const code of [0x0111, 0x0112]) {
  test(`a waiter is denied if its kept request id gets error ${code}`, async (t) => {
    const responses = [error(0x0110), provisionalDenial(), error(code), vector("answer_permit")];
    const server = await mock(t, { check: () => responses.shift(), wait: () => waitAnswer(1) });
    assert.equal((await clientOf(t, server).check({}, CAN_WAIT)).allowed, false);
    assert.deepEqual(server.seen.check.map(sequence), [1n, 1n, 1n]);
  });
}

test("a waiter keeps the permit of a late response to its request id", async (t) => {
  const slow = await mock(t, { check: silent });
  const next = await mock(t, { check: queueing(() => vector("answer_permit")), wait: silent });
  const client = clientOf(t, [slow, next], { timeoutMs: 3000 });
  const decision = client.check({}, CAN_WAIT);
  await until(() => next.seen.wait.length === 1);
  slow.sockets[0].write(answering(slow.seen.check[0], vector("answer_permit")));
  assert.ok((await decision).permit);
  await sleep(50);
  assert.deepEqual([...slow.seen.release, ...next.seen.release], []);
});

test("a late permit during an attempt skips one WAIT", async (t) => {
  const slow = await mock(t, { check: silent });
  const responses = [provisionalDenial(), undefined, provisionalDenial()];
  const waits = [waitAnswer(1)];
  const next = await mock(t, { check: () => responses.shift(), wait: () => waits.shift() });
  const client = clientOf(t, [slow, next], { timeoutMs: 3000 });
  void client.check({}, CAN_WAIT);
  await until(() => next.seen.check.length === 2);
  slow.sockets[0].write(answering(slow.seen.check[0], vector("answer_permit")));
  await sleep(50);
  next.sockets[0].write(answering(next.seen.check[1], provisionalDenial()));
  await until(() => next.seen.wait.length === 2);
  assert.equal(next.seen.check.length, 3);
  await client.close();
});

test("an aborted check leaves the queue, and rejects with the signal's reason", async (t) => {
  const server = await mock(t, { check: provisionalDenial, wait: silent });
  const client = clientOf(t, server);
  const caller = new AbortController();
  const check = () => client.check({}, { ...CAN_WAIT, signal: caller.signal });
  const isReason = (reason) => reason === caller.signal.reason;
  const rejected = assert.rejects(check, isReason);
  await until(() => server.seen.wait.length === 1);
  caller.abort();
  await until(() => server.seen.wait.some(leavesQueue));
  await rejected;
  await assert.rejects(check, isReason);
  assert.equal(server.seen.check.length, 1);
});

test("a resumed check is never a leader probe", async (t) => {
  const counted = provisionalDenial();
  counted.writeBigUInt64LE(1n, LOG_INDEX_AT);
  const responses = [...Array(20).fill(counted), vector("answer_permit"), vector("answer_permit")];
  const server = await mock(t, { check: () => responses.shift(), wait: () => waitAnswer(1) });
  const client = clientOf(t, [server, await mock(t)]);
  await client.check({}, CAN_WAIT);
  await client.check({}, CAN_WAIT);
  const probes = server.seen.check.filter((check) => check.readUInt16LE(6) & Flag.noForward);
  assert.deepEqual(probes.map(isResumed), [false]);
});
