// The client against servers that misbehave.

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { connect } from "node:net";
import { test } from "node:test";
import { setImmediate as turn } from "node:timers/promises";
import { promisify } from "node:util";

import { Client } from "tollkeeper";

import { Log } from "../dist/log.js";
import { answering, clientOf, clock, error, mock, until, vector } from "./mock.mjs";

/** The session and the sequence of a CHECK with a deadline. */
const requestId = (check) => check.subarray(41, 57).toString("hex");
const silent = () => {};

test("answers may come in any order, and byte by byte", async (t) => {
  const server = await mock(t, { check: silent });
  const client = clientOf(t, server);
  const decisions = Promise.all([client.check(), client.check()]);
  await until(() => server.seen.check.length === 2);
  const [first, second] = server.seen.check;
  const frames = [
    answering(second, vector("answer_full")),
    answering(first, vector("answer_permit")),
  ];
  for (const byte of Buffer.concat(frames)) await turn(server.sockets[0].write(Buffer.of(byte)));
  const [allowed, denied] = await decisions;
  assert.deepEqual([allowed.permit.expiresAfterMs, denied.response.status], [30_000, 429]);
});

const FAULTS = {
  "a cut answer": (request, socket) => socket.end(vector("answer_full").subarray(0, 30)),
  "a huge answer": (request, socket) => socket.write(Buffer.alloc(16, 0xff)),
  "a length of zero": (request, socket) => socket.write(Buffer.alloc(16)),
  "an answer to nothing": (request, socket) => socket.write(vector("answer_full").fill(9, 8, 12)),
  "the answer of another op": () => vector("release_answer"),
  "an unknown op": () => vector("answer_unknown_op", "invalid"),
  "an unknown decision": () => vector("answer_unknown_decision", "invalid"),
  "a short block": () => vector("answer_permit_truncated", "invalid"),
  GOAWAY: (request, socket) => socket.write(vector("goaway")),
  NO_QUORUM: () => error(0x0206),
  UNKNOWN_OUTCOME: () => error(0x0110),
  "a node that fails open": () => vector("answer_failed_open"),
};
for (const [name, check] of Object.entries(FAULTS)) {
  test(`after ${name} the call goes on at the next node, with the same id`, async (t) => {
    const [bad, good] = [await mock(t, { check }), await mock(t)];
    const decision = await clientOf(t, [bad, good]).check();
    assert.deepEqual([decision.allowed, decision.failedOpen], [true, false]);
    const tries = [...bad.seen.check, ...good.seen.check];
    assert.equal(requestId(tries[0]), requestId(tries[1]));
    assert.deepEqual([tries[0].readUInt16LE(6), tries[1].readUInt16LE(6)], [0x100c, 0x000c]);
  });
}

test("a late permit is given back, and calls fail at once until a session is granted", async (t) => {
  const time = clock(t);
  const script = { check: silent };
  const server = await mock(t, script);
  const client = clientOf(t, server);
  const first = client.check();
  await until(() => server.seen.check.length === 1);
  script.session = silent;
  time.advance(120_000);
  await assert.rejects(first, { kind: "unavailable", allowed: true });
  await assert.rejects(client.check(), /all servers are down/);
  await assert.rejects(client.check({ team: "x".repeat(1025) }), { kind: "invalid" });

  server.sockets[0].write(answering(server.seen.check[0], vector("answer_permit")));
  await until(() => server.seen.release.length === 1 && server.seen.session.length === 2);
  assert.deepEqual(server.seen.release[0].subarray(16), vector("release").subarray(16));
  delete script.check;
  server.sockets[0].write(answering(server.seen.session[1], vector("session_answer")));
  await until(() => client.calls.nodes.link);
  assert.equal((await client.check()).allowed, true);
  assert.match(client.lines[0], /^tollkeeper: media: a request passed without a decision/);
  assert.match(client.lines.at(-1), /decisions are back/);
});

/** A node with local answers. It answers last tries by itself, and others with `node.code`. */
async function alone(t, code) {
  const hello = vector("hello_answer").fill(1, 24, 25);
  const node = { code, local: "answer_local_allow" };
  const check = (request) => {
    if (!node.code) return vector("answer_terse_allow").fill(5, 32, 33);
    return request[7] & 0x80 ? vector(node.local) : error(node.code);
  };
  const session = () => (node.code ? error(node.code) : vector("session_answer"));
  const report = (request) => (request[7] & 0x80 ? vector("report_answer") : error(node.code));
  return Object.assign(node, await mock(t, { hello: () => hello, check, session, report }));
}

const flagsOf = (request) => request.readUInt16LE(6);

test("a client that starts in an outage gets local answers until another node decides", async (t) => {
  const time = clock(t);
  const [first, second] = [await alone(t, 0x0206), await alone(t, 0x0206)];
  const client = clientOf(t, [first, second]);
  const decision = client.check();
  await until(() => second.seen.session.length > 0);
  time.advance(90_000);
  const { allowed, failedOpen, isLocal } = await decision;
  assert.deepEqual([allowed, failedOpen, isLocal], [true, true, true]);
  first.local = "answer_local_deny";
  const denied = await client.check();
  assert.deepEqual([denied.allowed, denied.failedOpen, denied.isLocal], [false, false, true]);
  await client.report();
  const sent = [...first.seen.hello, ...first.seen.check, ...first.seen.report];
  assert.deepEqual(sent.map(flagsOf), [0xf000, 0x8004, 0x8004, 0x8000]);
  assert.match(client.lines.join(), /^[^,]*a node gave a local answer, so a request passed$/);

  second.code = undefined;
  await until(() => client.calls.nodes.isExact);
  assert.equal((await client.check()).isLocal, false);
  assert.deepEqual(second.seen.check.map(flagsOf), [0x100c]);
  assert.match(client.lines.at(-1), /decisions are back/);
});

for (const [code, flags] of [
  [0x0110, 0x800c],
  [0x0206, 0x8004],
]) {
  test(`after error ${code} a last try has flags ${flags}, and is never sent again`, async (t) => {
    const time = clock(t);
    const node = await alone(t);
    const client = clientOf(t, node);
    await client.check();
    node.code = code;
    const decision = client.check();
    await until(() => node.seen.session.length > 1);
    time.advance(90_000);
    assert.equal((await decision).isLocal, true);
    assert.equal(flagsOf(node.seen.check[2]), flags);

    const lost = client.check();
    node.sockets[0].destroy();
    await assert.rejects(lost, { kind: "unavailable" });
    assert.equal(node.seen.check.length, 3);
  });
}

test("a late answer does not release the permit that a later try has brought", async (t) => {
  const time = clock(t);
  const slow = await mock(t, { check: silent });
  const quick = await mock(t, { check: () => vector("answer_permit") });
  const client = clientOf(t, [slow, quick]);
  const decision = client.check();
  await until(() => slow.seen.check.length === 1);
  time.advance(60_000);
  assert.ok((await decision).permit);
  slow.sockets[0].end(answering(slow.seen.check[0], vector("answer_permit")));
  await until(() => slow.sockets[0].destroyed);
  assert.deepEqual([slow.seen.release, quick.seen.release], [[], []]);
});

test("10,000 calls wait, 256 of them at the server, and one more fails at once", async (t) => {
  const script = { check: silent };
  const server = await mock(t, script);
  const client = clientOf(t, server);
  const calls = Array.from({ length: 10_000 }, (_, team) => client.check({ team }));
  await assert.rejects(client.check(), /10000 calls are waiting/);
  await until(() => server.seen.check.length >= 256);
  assert.equal(server.seen.check.length, 256);
  const allow = vector("answer_terse_allow");
  script.check = () => allow;
  for (const check of server.seen.check) server.sockets[0].write(answering(check, allow));
  await Promise.all(calls);
  assert.equal(new Set(server.seen.check.map(requestId)).size, 10_000);
  assert.ok(server.seen.check.every((check, at) => check.toString("utf8", 67) === String(at)));
});

test("values that cannot be used never reach the server", async (t) => {
  const server = await mock(t);
  const client = clientOf(t, server);
  for (const team of [["a", "b"], [["a"]], { a: 1 }, NaN, Symbol(), "é".repeat(513)]) {
    await assert.rejects(client.check({ team }), { kind: "invalid", allowed: false });
  }
  for (const requests of [-1, 0.5, NaN, "1", 2 ** 54]) {
    await assert.rejects(client.check({}, { costs: { requests } }), { kind: "invalid" });
  }
  for (const team of [["a"], 7, 7n, false, "é", undefined, null, []]) {
    await client.check({ team, unread: {} }, { costs: { unread: -1 } });
  }
  const sent = server.seen.check.map((check) => check.toString("utf8", 67));
  assert.deepEqual(sent, ["a", "7", "7", "false", "é", "", "", ""]);
});

test("a forgotten session is replaced, and a full table is not asked again", async (t) => {
  const frames = [error(0x0111), error(0x0203)];
  const server = await mock(t, { check: () => frames.shift() });
  await assert.rejects(clientOf(t, server).check(), { kind: "unavailable" });
  assert.deepEqual([server.seen.session.length, server.seen.check.length], [2, 2]);
});

test("a call that the server takes for too late is sent again without a deadline", async (t) => {
  const check = (request) => (request[6] & 4 ? error(0x010f) : vector("answer_terse_allow"));
  const server = await mock(t, { check });
  assert.equal((await clientOf(t, server).check()).allowed, true);
  assert.equal(server.seen.check.length, 2);
});

test("wrong settings throw at the start", () => {
  const wrong = [
    ...[undefined, "", "a/", "a/b/c", "a".repeat(65)].map((api) => ({ api })),
    ...[[], "", "host", "host:0", "http://host:1", "::1:7440"].map((servers) => ({ servers })),
    ...[0, NaN, "5"].map((timeoutMs) => ({ timeoutMs })),
    ...[{ token: "" }, { whenUnavailable: "open" }, { timeout: 5 }, { tls: import.meta.dirname }],
  ];
  for (const options of wrong) {
    assert.throws(() => new Client({ api: "a", ...options }), Error, JSON.stringify(options));
  }
});

test("a process lives while a call waits, and ends when its client is idle", async (t) => {
  const server = await mock(t);
  const program = `new (require("tollkeeper").Client)({ api: "a", servers: "${server.address}" })
    .check().then(() => console.log("answered"), () => console.log("answered"))`;
  const { stdout } = await promisify(execFile)("node", ["-e", program], { timeout: 60_000 });
  assert.equal(stdout, "answered\n");
});

test("a process ends although its client's connections hang", async (t) => {
  // This server accepts nothing, so once its backlog is full, connections to it hang.
  const stuck = `const server = net.createServer().listen(0, "127.0.0.1", 1, () => {
    fs.writeSync(1, String(server.address().port));
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 120_000);
    process.exit();
  })`;
  const server = spawn("node", ["-e", stuck]);
  const port = Number(await once(server.stdout, "data"));
  const backlog = [1, 2, 3].map(() => connect(port, "127.0.0.1").on("error", silent));
  t.after(() => {
    for (const socket of backlog) socket.destroy();
    server.kill();
  });
  const program = `const now = performance.now.bind(performance);
    performance.now = () => 20 * now();
    new (require("tollkeeper").Client)({ api: "a", servers: Array(2).fill("127.0.0.1:${port}") })
      .check().catch((error) => console.log(error.kind))`;
  const { stdout } = await promisify(execFile)("node", ["-e", program], { timeout: 60_000 });
  assert.equal(stdout, "unavailable\n");
});

test("the log counts what it holds back, and keeps a caller's text on its line", (t) => {
  t.mock.timers.enable({ apis: ["setInterval"] });
  const lines = [];
  const log = new Log("a", (line) => lines.push(line));
  for (const message of ["x\ny", "b", "c"]) log.warn("invalid", message);
  t.mock.timers.tick(10_000);
  const counted = "tollkeeper: a: c (2 more since the last such line)";
  assert.deepEqual(lines, ["tollkeeper: a: x\\u{a}y", counted]);
});
