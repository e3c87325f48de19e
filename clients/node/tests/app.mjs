// The application of the scenarios, in each framework: see clients/tests/README.md.

import { Readable } from "node:stream";
import { json } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";

import { Client, TollkeeperError } from "tollkeeper";

const { env } = process;
const client = new Client({
  servers: env.APP_SERVERS,
  api: env.APP_API,
  timeoutMs: env.APP_TIMEOUT_MS ? Number(env.APP_TIMEOUT_MS) : undefined,
  token: env.APP_TOKEN || undefined,
  tls: env.APP_CERTS || undefined,
  whenUnavailable: env.APP_WHEN_UNAVAILABLE || undefined,
});

/** Node gives each byte of a header as one character. */
const parse = (header) =>
  header === undefined ? undefined : JSON.parse(Buffer.from(header, "latin1").toString());

const options = (headersOf) => ({
  client,
  attributes: (request) => parse(headersOf(request)["x-attributes"]),
  costs: async (request) => parse(headersOf(request)["x-costs"]),
});

async function answer(headers) {
  if (headers["x-hold-ms"]) await sleep(Number(headers["x-hold-ms"]));
  if (headers["x-fail"]) throw new Error("the application failed");
  const streamMs = Number(headers["x-stream-ms"] ?? 0);
  async function* dots() {
    for (const end = Date.now() + streamMs; Date.now() < end; await sleep(50))
      yield Buffer.from(".");
    yield Buffer.from("ok");
  }
  const stream = streamMs ? Readable.from(dots()) : undefined;
  return { status: Number(headers["x-status"] ?? 200), stream };
}

async function call({
  op,
  attributes,
  costs,
  at_least: atLeast,
  can_wait: canWait,
  prolong,
  settle,
}) {
  try {
    const decision = await client[op](attributes, { costs, atLeast, canWait, numbers: true });
    const { allowed, binding = null, limits, reservation, permit } = decision;
    if (op !== "reserve") {
      await permit?.release();
      const remaining = Object.fromEntries(limits.map((limit) => [limit.name, limit.remaining]));
      const times = { retry_after_ms: decision.retryAfterMs, delay_ms: decision.delayMs };
      return { allowed, binding, ...times, remaining };
    }
    if (prolong) await reservation?.prolong(prolong);
    await (settle ? reservation?.settle(settle) : reservation?.cancel());
    return { allowed, granted: reservation?.granted ?? {} };
  } catch (error) {
    if (!(error instanceof TollkeeperError)) throw error;
    return { error: error.kind === "unavailable" ? "unavailable" : "refused" };
  }
}

async function express(name) {
  const { tollkeeper } = await import("tollkeeper/express");
  const app = (await import(name)).default();
  app.post("/-/call", async (request, response) => response.json(await call(await json(request))));
  app.use(tollkeeper(options((request) => request.headers)));
  app.use((request, response, next) => {
    answer(request.headers).then(({ status, stream }) => {
      response.status(status).set("X-App", "1").type("text");
      if (stream) stream.pipe(response);
      else response.send("ok");
    }, next);
  });
  return app.listen(0, "127.0.0.1");
}

async function fastify() {
  const { tollkeeper } = await import("tollkeeper/fastify");
  const app = (await import("fastify")).default();
  app.removeAllContentTypeParsers();
  app.addContentTypeParser("*", (request, body, done) => done(null));
  app.post("/-/call", async (request) => call(await json(request.raw)));
  app.register(async (limited) => {
    const handler = async (request, reply) => {
      const { status, stream } = await answer(request.headers);
      reply.code(status).header("X-App", "1").type("text/plain");
      return stream ?? "ok";
    };
    limited.register(
      tollkeeper,
      options((request) => request.headers),
    );
    limited.register(async (inner) => inner.all("*", handler));
    limited.setNotFoundHandler(handler);
  });
  await app.listen({ port: 0, host: "127.0.0.1" });
  return app.server;
}

async function hono() {
  const { tollkeeper } = await import("tollkeeper/hono");
  const app = new (await import("hono")).Hono();
  app.post("/-/call", async (c) => c.json(await call(await c.req.json())));
  app.use(tollkeeper(options((c) => c.env.incoming.headers)));
  app.all("*", async (c) => {
    const { status, stream } = await answer(c.env.incoming.headers);
    const body = stream ? ReadableStream.from(stream) : "ok";
    return c.body(body, status, { "X-App": "1", "Content-Type": "text/plain" });
  });
  const { serve } = await import("@hono/node-server");
  return serve({ fetch: app.fetch, port: 0, hostname: "127.0.0.1" });
}

const framework = process.argv[2];
const server = await { express, express4: express, fastify, hono }[framework](framework);
if (!server.listening) await new Promise((resolve) => server.once("listening", resolve));
console.log(`listening ${server.address().port}`);
