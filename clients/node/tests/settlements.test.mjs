// Settlements that get no answer: their order, their maxima, and the end of their client.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { test } from "node:test";
import { promisify } from "node:util";

import { clientOf, clock, error, mock, until, vector } from "./mock.mjs";

const INTERNAL = 0x0301;
const BAD_COST = 0x010e;
const GAVE_UP =
  "stopped sending `settle 2a000000000000005d1c07e9b3f8a641 --cost requests=7`, which may have counted: ";

const reasons = (client) => client.lines.flatMap((line) => line.split(GAVE_UP).slice(1));

function failing(code = INTERNAL) {
  const withOneMeter = vector("reserve_answer").subarray(0, 89).fill(89, 0, 1).fill(1, 80, 81);
  return { reserve: () => withOneMeter, settle: () => error(code) };
}

async function failToSettle(client) {
  const { reservation } = await client.reserve();
  await assert.rejects(reservation.settle({ requests: 7 }));
  return reservation;
}

test("no cancel overtakes a settlement, and closing delivers it", async (t) => {
  const script = failing();
  const server = await mock(t, script);
  const client = clientOf(t, server);
  await assert.rejects((await failToSettle(client)).cancel(), { kind: "unavailable" });
  script.settle = t.mock.fn(() => vector("settle_answer"));
  await client.close();
  assert.equal(script.settle.mock.callCount(), 1);
  assert.deepEqual([server.seen.cancel, reasons(client)], [[], []]);
});

test("a refused settlement leaves the choice to the caller", async (t) => {
  const reservation = await failToSettle(clientOf(t, await mock(t, failing(BAD_COST))));
  assert.equal(await reservation.cancel(), "unknown");
});

test("a full queue and closing are logged", async (t) => {
  const client = clientOf(t, await mock(t, failing()), { timeoutMs: 3000 });
  for (let round = 0; round < 100; round++) {
    await Promise.all(Array.from({ length: 100 }, () => failToSettle(client)));
  }
  await failToSettle(client);
  assert.deepEqual(reasons(client), ["10000 settlements are pending already"]);
  await client.close();
  assert.deepEqual(reasons(client).slice(1), Array(10_000).fill("the client is closed"));
});

test("the tries end", async (t) => {
  const client = clientOf(t, await mock(t, failing()));
  await failToSettle(client);
  clock(t).advance(13 * 3_600_000);
  await until(() => reasons(client).includes("no server answered in time"));
});

test("a program that never closes ends, and logs its settlement", async (t) => {
  const { address } = await mock(t, failing());
  const program = `
    new (require("tollkeeper").Client)({ api: "media", servers: ["${address}"], timeoutMs: 60000 })
      .reserve().then(({ reservation }) => reservation.settle({ requests: 7 })).catch(() => {});`;
  const run = promisify(execFile);
  const { stderr } = await run(process.execPath, ["-e", program], { timeout: 60_000 });
  assert.ok(stderr.includes(`${GAVE_UP}the process ends`), stderr);
});
