// WebSocket upgrades on a plain HTTP server, with the `ws` package and with raw sockets.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer, ServerResponse } from "node:http";
import { connect } from "node:net";
import { test } from "node:test";

import Fastify from "fastify";
import { Hono } from "hono";
import { decisionOf } from "tollkeeper";
import { tollkeeper as fastifyPlugin } from "tollkeeper/fastify";
import { tollkeeper as honoMiddleware } from "tollkeeper/hono";
import { tollkeeper } from "tollkeeper/websocket";
import { WebSocket, WebSocketServer } from "ws";

import { answering, clientOf, mock, until, vector } from "./mock.mjs";

const SWITCHING = "HTTP/1.1 101 Switching Protocols\r\n\r\n";

/** The response to PREPARE of a policy that counts reports, and reads `status` as its last slot. */
function countingReports() {
  const text = vector("prepare_answer").toString("latin1").replace("\x0arequest_id", "\x06status");
  const frame = Buffer.from(text, "latin1");
  frame.writeUInt32LE(frame.length);
  frame[21] = 1;
  return frame;
}

/** Starts an application whose upgrades get a permit, unless `script` says otherwise. */
async function start(t, listener, script = {}, options = {}) {
  const usual = { prepare: countingReports, check: () => vector("answer_permit") };
  const server = await mock(t, { ...usual, ...script });
  const client = clientOf(t, server);
  const limit = tollkeeper({ client, ...options });
  const app = { ...server, client, limit, calls: 0, errors: [], upgrades: [] };
  const limited = limit((...upgrade) => {
    app.calls += 1;
    return listener(...upgrade);
  });
  app.http = createServer().on("upgrade", (request, socket, head) => {
    app.upgrades.push(socket);
    limited(request, socket, head).catch((error) => app.errors.push(error.message));
  });
  await once(app.http.listen(0, "127.0.0.1"), "listening");
  const { port } = app.http.address();
  t.after(() => app.http.close());

  app.url = `ws://127.0.0.1:${port}/chat`;
  app.call = (target = "/chat") => {
    const socket = connect({ port, host: "127.0.0.1", allowHalfOpen: true });
    t.after(() => socket.destroy());
    socket.text = "";
    socket.on("data", (bytes) => (socket.text += bytes.toString("latin1"))).on("error", () => {});
    socket.write(`GET ${target} HTTP/1.1\r\nHost: h\r\nConnection: Upgrade\r\nUpgrade: x\r\n\r\n`);
    return socket;
  };
  app.response = async (target) => {
    const socket = app.call(target);
    await once(socket, "end");
    return socket.text;
  };
  /** Closes everything, and returns the reported statuses and the number of releases. */
  app.totals = async () => {
    await limit.close();
    await client.close();
    const statuses = server.seen.report.map((report) => report.subarray(-3).toString());
    return [statuses, server.seen.release.length];
  };
  return app;
}

function echo() {
  const wss = new WebSocketServer({ noServer: true });
  return (request, socket, head) =>
    wss.handleUpgrade(request, socket, head, (ws) => ws.on("message", (data) => ws.send(data)));
}

/** A script that withholds the response to a check until the test calls `answer`. */
function withheld() {
  const script = {
    check: (request, socket) => {
      script.answer = () => socket.write(answering(request, vector("answer_permit")));
    },
  };
  return script;
}

test("a WebSocket holds and renews its permit until it closes", async (t) => {
  const shortLease = vector("answer_permit");
  shortLease.writeBigUInt64LE(30_000_000n, shortLease.length - 8);
  const app = await start(t, echo(), { check: () => shortLease });
  const ws = new WebSocket(app.url);
  await once(ws, "open");
  ws.send("hello");
  assert.equal(String((await once(ws, "message"))[0]), "hello");
  await until(() => app.seen.renew.length >= 2);
  assert.equal(app.seen.release.length, 0);
  ws.close();
  await until(() => app.seen.release.length > 0);
  assert.deepEqual(await app.totals(), [["101"], 1]);
});

test("the handshake gets the policy's headers, except those of the application", async (t) => {
  const allow = vector("answer_rendered");
  allow.writeUInt16LE(1, 16);
  let headers = [];
  const listener = (request, socket) => {
    ({ headers } = decisionOf(request).response);
    socket.end(`HTTP/1.1 101 OK\r\n${headers[0][0].toUpperCase()}: \xe9\r\n\r\nrest`, "latin1");
  };
  const app = await start(t, listener, { check: () => allow });
  const text = await app.response();
  const fields = `${headers[0][0].toUpperCase()}: \xe9\r\n${headers[1][0]}: 1`;
  assert.equal(text, `HTTP/1.1 101 OK\r\n${fields}\r\n\r\nrest`);
  assert.deepEqual(await app.totals(), [["101"], 0]);
});

test("a denial has the policy's response, and reaches no listener", async (t) => {
  const app = await start(t, echo(), { check: () => vector("answer_rendered") });
  const second = app.limit(() => (app.calls += 1));
  app.http.on("upgrade", second);
  const [, response] = await once(new WebSocket(app.url), "unexpected-response");
  assert.equal(response.statusCode, 429);
  const values = Object.values(response.headers);
  assert.deepEqual(values, ["120", "1", "application/json", "close", "20"]);
  assert.equal(Buffer.concat(await response.toArray()).toString(), '{"error":"too many"}');

  // This caller keeps its side open.
  await app.response();
  await until(() => app.upgrades[1].destroyed);
  assert.deepEqual([app.calls, app.seen.check.length, await app.totals()], [0, 2, [[], 0]]);
});

test("onDenied replaces the response", async (t) => {
  const onDenied = (request, { retryAfterMs }) => new Response(`${retryAfterMs}`, { status: 503 });
  const app = await start(t, echo(), { check: () => vector("answer_rendered") }, { onDenied });
  assert.match(await app.response(), /^HTTP\/1.1 503 .*: 120\r\n.*Length: 4\r\n\r\n1000$/s);
  assert.deepEqual(await app.totals(), [[], 0]);
});

for (const leave of ["end", "resetAndDestroy"]) {
  test(`${leave} during the check releases the permit`, async (t) => {
    const script = withheld();
    const app = await start(t, echo(), script);
    const caller = app.call();
    await until(() => script.answer);
    caller[leave]();
    await until(() => app.upgrades[0].destroyed || app.upgrades[0].readableEnded);
    script.answer();
    await until(() => app.seen.release.length > 0 && app.upgrades[0].destroyed);
    assert.deepEqual([app.calls, await app.totals()], [0, [[], 1]]);
  });

  test(`${leave} during a delay ends the wait`, async (t) => {
    const delayed = vector("answer_permit");
    delayed[17] = 1;
    delayed.writeBigUInt64LE(600_000_000_000n, 48);
    delayed.writeBigUInt64LE(30_000_000n, delayed.length - 8);
    const app = await start(t, echo(), { check: () => delayed });
    const caller = app.call();
    await until(() => app.seen.renew.length > 0);
    caller[leave]();
    await until(() => app.seen.release.length > 0 && app.upgrades[0].destroyed);
    assert.deepEqual([app.calls, await app.totals()], [0, [[], 1]]);
  });

  test(`${leave} releases the permit of a listener that ignores the socket`, async (t) => {
    const app = await start(t, (request, socket) => socket.write(SWITCHING));
    const caller = app.call();
    await until(() => caller.text === SWITCHING);
    caller[leave]();
    await until(() => app.seen.release.length > 0);
    assert.deepEqual(await app.totals(), [["101"], 1]);
  });
}

test("bytes that arrive during the check reach the listener", async (t) => {
  const script = withheld();
  const app = await start(t, (request, socket) => socket.pipe(socket).write(SWITCHING), script);
  const caller = app.call();
  await until(() => script.answer);
  caller.write("early");
  await until(() => app.upgrades[0].readableLength > 0);
  script.answer();
  await until(() => caller.text === `${SWITCHING}early`);
  assert.deepEqual(await app.totals(), [["101"], 1]);
});

test("the listener's own rejection is reported, even after the caller has left", async (t) => {
  const app = await start(t, async (request, socket) => {
    if (request.url === "/slow") await once(socket, "close");
    socket.write("HTTP/1.1 4");
    socket.end("01 Unauthorized\r\n\r\n");
  });
  assert.equal(await app.response(), "HTTP/1.1 401 Unauthorized\r\n\r\n");
  await until(() => app.seen.release.length === 1);
  const caller = app.call("/slow");
  await until(() => app.calls === 2);
  caller.destroy();
  await until(() => app.seen.report.length === 2);
  assert.deepEqual(await app.totals(), [["401", "401"], 2]);
});

test("a failing callback or listener causes a 500", async (t) => {
  const fail = (message) => Promise.reject(new Error(message));
  const attributes = ({ url }) => (url === "/callback" ? fail("no user") : {});
  const app = await start(t, () => fail("no room"), {}, { attributes });
  for (const target of ["/callback", "/chat"]) {
    assert.match(await app.response(target), /^HTTP\/1.1 500 .*\r\n\r\nInternal Server Error$/s);
  }
  assert.deepEqual([app.errors, await app.totals()], [["no room"], [["500"], 1]]);
  assert.match(app.client.lines.join(), /a callback failed, so an upgrade got 500: no user/);
});

test("a path that routers read differently gets a 400", async (t) => {
  const app = await start(t, (request, socket) => socket.end(SWITCHING));
  for (const target of ["//host/chat", "/a\\..\\chat", "http://h//a/chat"]) {
    assert.match(await app.response(target), /^HTTP\/1.1 400 /);
  }
  for (const target of ["/chat?a=//\\", "http://h/chat#a"]) {
    assert.equal(await app.response(target), SWITCHING);
    const check = app.seen.check.at(-1);
    assert.equal(check.toString("utf8", 72, 72 + check.readUInt16LE(70)), "/chat");
  }
  assert.deepEqual(await app.totals(), [["101", "101"], 2]);
});

test("close releases every permit, including one that a check returns later", async (t) => {
  const late = withheld();
  let checks = 0;
  const check = (...given) => (++checks < 3 ? vector("answer_permit") : late.check(...given));
  const listener = ({ url }, socket) => url === "/open" && socket.write(SWITCHING);
  const app = await start(t, listener, { check });
  app.call("/open");
  app.call("/unanswered");
  await until(() => app.calls === 2);
  app.call();
  await until(() => late.answer);
  const closing = app.limit.close();
  assert.match(await app.response(), /^HTTP\/1.1 503 /);
  late.answer();
  await closing;
  assert.deepEqual([await app.totals(), app.client.lines], [[["101", "499"], 3], []]);
  assert.ok(app.upgrades.every((socket) => socket.destroyed));
});

/** Upgrade listeners that route a handshake through a framework, as its WebSocket plugin does. */
const frameworks = {
  async hono(client) {
    const app = new Hono().use(honoMiddleware({ client })).get("/", (c) => c.body(null));
    return async (incoming, socket, head) => {
      await app.request(incoming.url, {}, { incoming });
      echo()(incoming, socket, head);
    };
  },
  async fastify(client) {
    const app = Fastify().register(fastifyPlugin, { client });
    app.get("/", ({ raw }, reply) => {
      reply.hijack();
      echo()(raw, raw.socket, Buffer.alloc(0));
    });
    await app.ready();
    return (request, socket) => {
      const response = new ServerResponse(request);
      response.assignSocket(socket);
      app.routing(request, response);
    };
  },
};

for (const [name, listenerOf] of Object.entries(frameworks)) {
  test(`${name} reports 101 for a WebSocket, and holds its permit until it closes`, async (t) => {
    const server = await mock(t, {
      prepare: countingReports,
      check: () => vector("answer_permit"),
    });
    const http = createServer().on("upgrade", await listenerOf(clientOf(t, server)));
    await once(http.listen(0, "127.0.0.1"), "listening");
    t.after(() => http.close());

    const ws = new WebSocket(`ws://127.0.0.1:${http.address().port}/`);
    t.after(() => ws.terminate());
    await once(ws, "open");
    await until(() => server.seen.report.length === 1);
    assert.equal(server.seen.report[0].subarray(-3).toString(), "101");
    ws.send("hello");
    await once(ws, "message");
    assert.equal(server.seen.release.length, 0);
    ws.close();
    await until(() => server.seen.release.length === 1);
  });
}
