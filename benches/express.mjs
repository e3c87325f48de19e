// What a limiter costs an Express application: none, Tollkeeper, and express-rate-limit on Redis.
//
//   export CLIENTS_WORK=$PWD/target/clients
//   clients/node/tests/app install
//   node benches/express.mjs target/release/tollkeeper [ROUNDS] [REQUESTS]
//
// Both limiters count 1,000 customers in fixed windows, allow every request, and send three
// X-RateLimit headers. The applications take turns, with 64 connections each, and the table has
// the medians of the rounds. The load comes from this process, so on few cores it lowers the
// requests per second; the CPU times suffer less. It needs Linux, and `redis-server` on the PATH.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { createRequire } from "node:module";
import { connect, createServer } from "node:net";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import { fileURLToPath } from "node:url";

const CONNECTIONS = 64;
const CUSTOMERS = 1000;
const QUOTA = 1_000_000_000;
const WARM_UP_REQUESTS = 15_000;
const POLICY = `schema = 1
[api.shop.limit]
all = { per = ["customer"], fixed = "${QUOTA}/min" }
[api.shop.headers]
preset = "x-ratelimit"
`;

const require = createRequire(resolve(process.env.CLIENTS_WORK ?? "target/clients", "node/any.js"));
const children = [];

async function application(limiter, port) {
  const app = require("express")();
  const customer = (request) => request.headers["x-customer"];
  if (limiter === "Tollkeeper") {
    const { tollkeeper } = require("tollkeeper/express");
    const attributes = (request) => ({ customer: customer(request) });
    app.use(tollkeeper({ servers: `127.0.0.1:${port}`, api: "shop", attributes }));
  } else if (limiter === "express-rate-limit on Redis") {
    const redis = await require("redis")
      .createClient({ url: `redis://127.0.0.1:${port}` })
      .connect();
    const { RedisStore } = require("rate-limit-redis");
    const store = new RedisStore({ sendCommand: (...command) => redis.sendCommand(command) });
    const { rateLimit } = require("express-rate-limit");
    app.use(rateLimit({ windowMs: 60_000, limit: QUOTA, keyGenerator: customer, store }));
  }
  app.get("/search", (request, response) => response.send("ok"));
  const server = app.listen(0, "127.0.0.1", () => console.log(`port ${server.address().port}`));
}

/** Starts a program, and waits until it prints `ready`, whose group is its port. */
function start(program, args, ready) {
  const child = spawn(program, args, { stdio: ["ignore", "pipe", "pipe"] });
  children.push(child);
  return new Promise((resolve, reject) => {
    let output = "";
    const read = (chunk) => {
      const found = ready.exec((output += chunk));
      if (found) resolve({ pid: child.pid, port: Number(found[1]) });
    };
    child.stdout.on("data", read);
    child.stderr.on("data", read);
    child.on("error", reject).on("exit", () => reject(new Error(`${program} ended: ${output}`)));
  });
}

async function freePort() {
  const server = createServer().listen(0, "127.0.0.1");
  await once(server, "listening");
  const { port } = server.address();
  await once(server.close(), "close");
  return port;
}

function cpuMicroseconds(program) {
  if (!program) return 0;
  const threads = `/proc/${program.pid}/task`;
  const nanoseconds = (id) => parseInt(readFileSync(`${threads}/${id}/schedstat`, "utf8"));
  return readdirSync(threads).reduce((sum, id) => sum + nanoseconds(id), 0) / 1000;
}

/** One turn. A response that is not 200, or that its limiter has not counted, ends the bench. */
async function measure({ app, server }, requests) {
  const before = [cpuMicroseconds(app), cpuMicroseconds(server)];
  const began = performance.now();
  let count = 0;
  const caller = async () => {
    const socket = connect(app.port, "127.0.0.1").setNoDelay().setEncoding("latin1");
    const ask = () =>
      socket.write(
        `GET /search HTTP/1.1\r\nHost: a\r\nX-Customer: c${count++ % CUSTOMERS}\r\n\r\n`,
      );
    let response = "";
    socket.on("data", (chunk) => {
      response += chunk;
      const isWrong = !response.startsWith("HTTP/1.1 200");
      if (!isWrong && !response.endsWith("\r\n\r\nok")) return;
      if (isWrong || (server && !/x-ratelimit-remaining/i.test(response))) {
        socket.destroy(new Error(`wrong response: ${response}`));
      } else if (count < requests) ask();
      else socket.destroy();
      response = "";
    });
    ask();
    await once(socket, "close");
  };
  await Promise.all(Array.from({ length: CONNECTIONS }, caller));
  const rate = (count * 1000) / (performance.now() - began);
  const [own, other] = [app, server].map(
    (each, at) => (cpuMicroseconds(each) - before[at]) / count,
  );
  return [rate, own, other, own + other];
}

async function compare(binary, rounds = 15, requests = 5000) {
  const directory = mkdtempSync(join(tmpdir(), "tollkeeper-express-"));
  process.on("SIGINT", () => process.exit(130)).on("SIGTERM", () => process.exit(143));
  process.on("exit", () => {
    for (const child of children) child.kill();
    rmSync(directory, { recursive: true });
  });
  const policy = join(directory, "shop.toml");
  writeFileSync(policy, POLICY);
  const serve = ["serve", "--policy", policy, "--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0"];
  const redis = [
    "--bind",
    "127.0.0.1",
    "--port",
    await freePort(),
    "--save",
    "",
    "--dir",
    directory,
  ];
  const servers = {
    None: undefined,
    Tollkeeper: await start(binary, serve, /binary 127\.0\.0\.1:(\d+) /),
    "express-rate-limit on Redis": await start(
      "redis-server",
      redis,
      /port=(\d+)[^]*Ready to accept/,
    ),
  };
  const rows = [];
  for (const [limiter, server] of Object.entries(servers)) {
    const args = [fileURLToPath(import.meta.url), "--application", limiter, server?.port ?? 0];
    const app = await start(process.execPath, args, /port (\d+)\n/);
    rows.push({ limiter, server, app, turns: [] });
    await measure({ app, server }, WARM_UP_REQUESTS);
  }
  for (let round = 0; round < rounds; round++) {
    for (const row of rows) row.turns.push(await measure(row, requests));
  }
  console.log(
    "| Framework | Limiter | Requests per second | Application CPU per request (µs) | Limiter server CPU per request (µs) | Total CPU per request (µs) |",
  );
  console.log("| --- | --- | ---: | ---: | ---: | ---: |");
  for (const { limiter, turns } of rows) {
    const median = (at) => turns.map((turn) => turn[at]).sort((a, b) => a - b)[turns.length >> 1];
    const cells = [0, 1, 2, 3].map((at) => median(at).toFixed(at === 0 ? 0 : 1));
    console.log(`| Express | ${limiter} | ${cells.join(" | ")} |`);
  }
  process.exit();
}

const [first, ...rest] = process.argv.slice(2);
if (first === "--application") await application(...rest);
else if (first && rest.every((each) => each > 0)) await compare(first, ...rest.map(Number));
else {
  console.error("usage: node benches/express.mjs BINARY [ROUNDS] [REQUESTS]");
  process.exitCode = 2;
}
