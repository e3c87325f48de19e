// The server for the tests of applications, and the variable that switches the middleware off.

import assert from "node:assert/strict";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";

import { Hono } from "hono";
import { tollkeeper } from "tollkeeper/hono";
import { startServer } from "tollkeeper/testing";

const skip = !process.env.TOLLKEEPER && "TOLLKEEPER is not set";
process.env.TOLLKEEPER_PROGRAM = process.env.TOLLKEEPER;

function policy(context, quota) {
  const directory = mkdtempSync(join(tmpdir(), "tollkeeper-"));
  context.after(() => rmSync(directory, { recursive: true }));
  const path = join(directory, "policy.toml");
  writeFileSync(path, `schema = 1\napi.shop.limit.visits = { fixed = "${quota}" }\n`);
  return path;
}

/** Returns a function that sends three requests to an application with these options. */
function application(options) {
  const app = new Hono().use(tollkeeper({ api: "shop", servers: "127.0.0.1:1", ...options }));
  app.get("/", (context) => context.text("ok"));
  const status = async () => (await app.request("/")).status;
  return async () => [await status(), await status(), await status()];
}

test("an application with its usual options asks the test's server", { skip }, async (context) => {
  const server = await startServer(policy(context, "2/min"));
  const statuses = application({ tls: "/nowhere", tokenFile: "/nowhere", timeoutMs: 60_000 });
  for (const change of [server.reset, server.reset, () => server.advance(400 * 86_400_000)]) {
    await change();
    assert.deepEqual(await statuses(), [200, 200, 429]);
  }
  await assert.rejects(server.advance(-1));
  server.close();
  assert.equal(process.env.TOLLKEEPER_TEST_SERVER, "");
});

test("a wrong policy is explained", { skip }, async (context) => {
  await assert.rejects(startServer(policy(context, "many")), /policy\.toml:2/);
});

test("the middleware says that it is off", async (context) => {
  context.after(() => delete process.env.TOLLKEEPER_OFF);
  process.env.TOLLKEEPER_OFF = "1";
  const lines = [];
  const statuses = application({ whenUnavailable: "deny", log: (line) => lines.push(line) });
  assert.deepEqual(await statuses(), [200, 200, 200]);
  assert.match(lines.join("\n"), /^[^\n]*TOLLKEEPER_OFF[^\n]*$/);
  process.env.TOLLKEEPER_OFF = "no";
  assert.throws(() => application({}), /TOLLKEEPER_OFF/);
});
