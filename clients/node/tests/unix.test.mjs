// Servers at Unix sockets.

import assert from "node:assert/strict";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";

import { settle } from "../dist/settings.js";
import { clientOf, clock, mock, until } from "./mock.mjs";

function socketPath(t) {
  const directory = mkdtempSync(join(tmpdir(), "toll"));
  t.after(() => rmSync(directory, { recursive: true }));
  return join(directory, "a.sock");
}

test("only an absolute path names a socket", () => {
  const { servers } = settle({ api: "a", servers: "unix:/a b:1, unix:///a,unix:7440" });
  const found = servers.map(({ path, host }) => path ?? host);
  assert.deepEqual(found, ["/a b:1", "/a", "unix"]);
  for (const path of ["", "/", "a.sock", "//a/b", "/a\0", "/a,b:1", `/${"é".repeat(54)}`]) {
    assert.throws(() => settle({ api: "a", servers: [`unix:${path}`] }), TypeError, path);
  }
});

test("a socket takes a token without TLS, and may be made again", async (t) => {
  const path = socketPath(t);
  const client = clientOf(t, { address: `unix:${path}` }, { tls: {}, token: "secret" });
  for (let start = 0; start < 2; start++) {
    const server = await mock(t, {}, path);
    assert.equal((await client.check()).allowed, true);
    assert.ok(server.seen.hello[0].includes("secret"));
    server.stop();
  }
});

test("a missing socket is passed over, or named", async (t) => {
  const time = clock(t);
  const missing = { address: `unix:${socketPath(t)}` };
  assert.equal((await clientOf(t, [missing, await mock(t)]).check()).allowed, true);

  const client = clientOf(t, missing);
  const call = client.check();
  await until(() => client.calls.nodes.trouble.includes("ENOENT"));
  time.advance(120_000);
  await assert.rejects(call, { kind: "unavailable", message: /a\.sock/ });
});
