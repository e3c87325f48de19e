// What is special to each framework. The scenarios in clients/tests check all else.

import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { once } from "node:events";
import { connect as connectHttp2 } from "node:http2";
import { connect } from "node:net";
import { test } from "node:test";
import { setImmediate as turn } from "node:timers/promises";

import express5 from "express";
import express4 from "express4";
import fastify from "fastify";
import { Hono } from "hono";
import { tollkeeper as forExpress } from "tollkeeper/express";
import { tollkeeper as forFastify } from "tollkeeper/fastify";
import { tollkeeper as forHono } from "tollkeeper/hono";

import { Delays } from "../dist/delays.js";
import { clientOf, mock, until, vector } from "./mock.mjs";

/** The path of a CHECK whose method is GET. */
const pathOf = (check) => check.toString("utf8", 72, 72 + check.readUInt16LE(70));

/** The answer to PREPARE of a policy that counts reports, and reads `name` as its last slot. */
function reading(name) {
  const [before, after] = vector("prepare_answer").toString("latin1").split("\x0arequest_id");
  const frame = Buffer.from(before + String.fromCharCode(name.length) + name + after, "latin1");
  frame.writeUInt32LE(frame.length);
  frame[21] = 1;
  return () => frame;
}

async function listen(t, app) {
  const server = app.listen(0, "127.0.0.1");
  await once(server, "listening");
  t.after(() => server.close().closeAllConnections());
  const { port } = server.address();
  return { port, get: (path) => fetch(`http://127.0.0.1:${port}${path}`) };
}

for (const [name, express] of Object.entries({ express4, express5 })) {
  test(`${name} sends the whole path, under a prefix and after a rewrite`, async (t) => {
    const server = await mock(t, { check: () => vector("answer_rendered") });
    const inner = express().use("/b", forExpress({ client: clientOf(t, server) }));
    const rewrite = (request, response, next) => {
      request.url = request.url.replace("/old", "/a");
      next();
    };
    const { get } = await listen(t, express().use(rewrite).use("/a", inner));
    assert.equal(await (await get("/a/b/c?d")).text(), '{"error":"too many"}');
    assert.equal((await get("/old/b/e")).status, 429);
    assert.deepEqual(server.seen.check.map(pathOf), ["/a/b/c", "/a/b/e"]);
  });

  test(`${name} takes whatever a function throws for an error`, async (t) => {
    const client = clientOf(t, await mock(t));
    const attributes = (request) => Promise.reject(request.query.thrown);
    const app = express().set("env", "test").use(forExpress({ client, attributes }));
    const { get } = await listen(t, app);
    for (const path of ["/", "/?thrown=route"]) assert.equal((await get(path)).status, 500);
  });

  test(`${name} releases the permits of pipelined requests when the caller leaves`, async (t) => {
    const server = await mock(t, { check: () => vector("answer_permit") });
    let held = 0;
    const app = express().use(forExpress({ client: clientOf(t, server) }), () => (held += 1));
    const caller = connect((await listen(t, app)).port, "127.0.0.1");
    caller.write("GET / HTTP/1.1\r\nHost: a\r\n\r\n".repeat(20));
    await until(() => held === 20);
    caller.destroy();
    await until(() => server.seen.release.length === 20);
  });

  test(`${name} keeps the asynchronous context of each request`, async (t) => {
    const storage = new AsyncLocalStorage();
    const app = express().use(
      (request, response, next) => storage.run(request.path, next),
      forExpress({ client: clientOf(t, await mock(t)) }),
      (request, response) => response.send(storage.getStore()),
    );
    const { get } = await listen(t, app);
    const texts = await Promise.all(["/a", "/b"].map(async (path) => (await get(path)).text()));
    assert.deepEqual(texts, ["/a", "/b"]);
  });
}

test("fastify limits the context that registers it and the plugins within", async (t) => {
  const server = await mock(t, { check: () => vector("answer_rendered") });
  let calls = 0;
  const route = (path) => async (app) => app.get(path, async () => (calls += 1));
  const limited = async (app) => {
    app.register(route("/before"));
    app.register(forFastify, { client: clientOf(t, server) });
    app.register(route("/after"), { prefix: "/b" });
  };
  const app = fastify().addHook("onSend", () => turn());
  app.register(limited, { prefix: "/a" }).register(route("/free"));
  const statuses = [];
  for (const path of ["/a/before?x", "/a/b/after", "/free"]) {
    statuses.push((await app.inject(path)).statusCode);
  }
  assert.deepEqual([statuses, calls], [[429, 429, 200], 1]);
  assert.deepEqual(server.seen.check.map(pathOf), ["/a/before", "/a/b/after"]);
});

test("fastify can check after it has read the body", async (t) => {
  const server = await mock(t, { check: () => vector("answer_permit") });
  const options = { client: clientOf(t, server), hook: "preHandler", attributes: (r) => r.body };
  const app = fastify()
    .register(forFastify, options)
    .post("/", async () => "ok");
  assert.equal((await app.inject({ method: "POST", url: "/", body: { team: "red" } })).body, "ok");
  assert.ok(server.seen.check[0].includes("red"));
  await until(() => server.seen.release.length === 1);
});

test("a caller whose address is lost in a reset does not pass without one", async (t) => {
  const client = clientOf(t, await mock(t, { prepare: reading("ip") }));
  const reset = ({ socket }, response, next) => {
    Object.defineProperty(socket, "remoteAddress", { value: undefined });
    next();
  };
  const { get } = await listen(t, express5().use(reset, forExpress({ client })));
  assert.equal((await get("/")).status, 400);
});

test("a report has the address after a stream of HTTP/2 has closed", async (t) => {
  const server = await mock(t, { prepare: reading("ip") });
  const client = clientOf(t, server);
  const app = fastify({ http2: true }).register(forFastify, { client });
  app.get("/", async ({ raw }) => {
    await once(raw.stream.destroy(), "close");
    return "late";
  });
  const caller = connectHttp2(await app.listen({ host: "127.0.0.1", port: 0 }));
  t.after(() => {
    caller.destroy();
    return app.close();
  });
  caller.request().on("error", () => {});
  await until(() => server.seen.report.length === 1);
  assert.ok(server.seen.report[0].includes("127.0.0.1"));
  await client.close();
});

test("hono sends the address of an upgrade to a WebSocket", async (t) => {
  const server = await mock(t, { prepare: reading("ip") });
  const client = clientOf(t, server);
  const app = new Hono().use(forHono({ client }));
  await app.request("/", {}, { incoming: { socket: { remoteAddress: "192.0.2.1" } } });
  assert.ok(server.seen.check[0].includes("192.0.2.1"));
  await client.close();
});

test("fastify sends the path and the query that its router reads", async (t) => {
  const server = await mock(t, { prepare: reading("@query") });
  const client = clientOf(t, server);
  const sent = async (target, useSemicolonDelimiter = false) => {
    const app = fastify({ routerOptions: { useSemicolonDelimiter }, rewriteUrl: () => target });
    app.addHook("onRequest", async ({ raw }) => void (raw.url = raw.url.replace("/odd/", "")));
    const { statusCode } = await app.register(forFastify, { client }).inject("/");
    if (statusCode === 400) return 400;
    const check = server.seen.check.at(-1);
    return [pathOf(check), check.toString("utf8", 74 + pathOf(check).length)];
  };
  assert.deepEqual(await sent("/a;b?c"), ["/a;b", "c"]);
  assert.deepEqual(await sent("/a#k=1&?k=2"), ["/a", "k=1&?k=2"]);
  assert.deepEqual(await sent("/a;k=1/&?k=2", true), ["/a", "k=1/&?k=2"]);
  assert.deepEqual(await sent("/odd/http://h;x/a", true), ["http://h;x/a", ""]);
  assert.deepEqual([await sent("/odd/*a"), await sent("/odd/http://h?/a")], [400, 400]);
  await client.close();
});

test("hono works without a server of Node, and keeps an escaped backslash", async (t) => {
  const frames = [vector("answer_permit"), vector("answer_rendered")];
  const server = await mock(t, { check: () => frames.shift() });
  const inner = new Hono().use(forHono({ client: clientOf(t, server) }));
  const app = new Hono().route(
    "/a",
    inner.get("/:id", (c) => c.text("ok")),
  );
  assert.equal(await (await app.request("/a/b%5Cc?d")).text(), "ok");
  assert.equal((await app.request("/a/b")).headers.get("retry-after"), "1");
  assert.deepEqual(server.seen.check.map(pathOf), ["/a/b%5Cc", "/a/b"]);
  assert.equal(server.seen.release.length, 1);
});

test("delayed requests start in order, also if all of them are overdue", async (t) => {
  // Node's own timers would run the two of 20 ms one after the other.
  const delays = new Delays();
  const started = [];
  const stall = (ms) => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms);
  let now = 0;
  t.mock.method(performance, "now", () => now);
  const wait = (name, ms) => delays.wait(ms).then(() => started.push(name));
  const waits = [wait("second", 25), wait("first", 20)];
  now = 10;
  waits.push(wait("third", 20));
  stall(30);
  await turn();
  assert.deepEqual(started, []);
  now = 30;
  await Promise.all(waits);
  assert.deepEqual(started, ["first", "second", "third"]);
});
