// The application of the scenarios, in each framework: see clients/tests/README.md.

import { Readable } from "node:stream";
import { json, text } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";

import { parseCookie } from "cookie";
import { Client, decisionOf, TollkeeperError } from "tollkeeper";

const { env } = process;
const client = new Client({
  servers: env.APP_SERVERS,
  api: env.APP_API,
  timeoutMs: env.APP_TIMEOUT_MS ? Number(env.APP_TIMEOUT_MS) : undefined,
  token: env.APP_TOKEN || undefined,
  tokenFile: env.APP_TOKEN_FILE || undefined,
  preferLeader: env.APP_PREFER_LEADER === "0" ? false : undefined,
  tls: env.APP_CERTS || undefined,
  whenUnavailable: env.APP_WHEN_UNAVAILABLE || undefined,
});

/** Node gives each byte of a header as one character. */
const parse = (header) =>
  header === undefined ? undefined : JSON.parse(Buffer.from(header, "latin1").toString());

const mounts = Array.from({ length: Number(env.APP_MOUNTS ?? 1) });

const options = (headersOf, bodyOf, captcha) => ({
  client,
  attributes: env.APP_BODY
    ? async (request) => JSON.parse(await bodyOf(request))
    : (request) => parse(headersOf(request)["x-attributes"]),
  costs: async (request) => parse(headersOf(request)["x-costs"]),
  onDenied: (request, ...more) =>
    headersOf(request)["x-captcha"] && captcha(`captcha ${more.at(-1).binding}`, more[0]),
});

/** The plugins of Express and Fastify for cookies use the package `cookie`. */
function seen(request, headers, body, session = parseCookie(headers.cookie ?? "").sid) {
  const decided = decisionOf(request);
  const [scheme, token] = (headers.authorization ?? "").split(/\s+/);
  return {
    decision: decided ? [decided.account, decided.tier, decided.remaining] : null,
    session: session ?? null,
    key: (scheme.toLowerCase() === "bearer" && token) || null,
    body,
  };
}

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
  limit,
}) {
  try {
    if (op === "usage") return await client.usage(attributes);
    if (op === "reset") return await client.reset(attributes, { limit }).then(() => ({}));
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
  const { default: express } = await import(name);
  const app = express();
  app.post("/-/call", async (request, response) => response.json(await call(await json(request))));
  const own = options(
    (request) => request.headers,
    (request) => request.body,
    (text, response) => response.status(418).send(text),
  );
  app.use(express.text());
  mounts.forEach(() => app.use(tollkeeper(own)));
  app.post("/show/:name/all", (request, response) =>
    response.json(seen(request, request.headers, request.body)),
  );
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
  app.addContentTypeParser("text/plain", (request, body) => text(body));
  app.post("/-/call", async (request) => call(await json(request.raw)));
  app.register(async (limited) => {
    const handler = async (request, reply) => {
      const { status, stream } = await answer(request.headers);
      reply.code(status).header("X-App", "1").type("text/plain");
      return stream ?? "ok";
    };
    const own = options(
      (request) => request.headers,
      (request) => request.body,
      (text, reply) => reply.code(418).send(text),
    );
    const hook = env.APP_BODY && "preValidation";
    mounts.forEach(() => limited.register(tollkeeper, { ...own, hook }));
    limited.post("/show/:name/all", (request) => seen(request, request.headers, request.body));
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
  const own = options(
    (c) => c.env.incoming.headers,
    (c) => c.req.text(),
    (text) => new Response(text, { status: 418 }),
  );
  mounts.forEach(() => app.use(tollkeeper(own)));
  const { getCookie } = await import("hono/cookie");
  app.post("/show/:name/all", async (c) =>
    c.json(seen(c, c.req.header(), await c.req.text(), getCookie(c, "sid") ?? null)),
  );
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
