// The protocol's vectors, and a server that answers with them in whatever way a test wants.

import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer } from "node:net";
import { setTimeout as sleep } from "node:timers/promises";

import { Client } from "tollkeeper";

import { Op } from "../dist/wire.js";

export const VECTORS = process.env.VECTORS;

export function vector(name, folder = "valid") {
  const text = readFileSync(`${VECTORS}/${folder}/${name}.hex`, "utf8");
  return Buffer.from(text.replace(/#.*|\s/g, ""), "hex");
}

/** A copy of a frame, as the answer to a request. */
export function answering(request, frame) {
  const answer = Buffer.from(frame);
  request.copy(answer, 8, 8, 16);
  return answer;
}

export function error(code) {
  const frame = vector("error_overloaded");
  frame.writeUInt16LE(code, 16);
  frame[18] = 0;
  return frame;
}

export async function until(condition) {
  for (let tries = 0; !condition(); tries++) {
    if (tries === 12_000) throw new Error(`never true: ${condition}`);
    await sleep(5);
  }
}

const USUAL = {
  hello: "hello_answer",
  prepare: "prepare_answer",
  session: "session_answer",
  check: "answer_terse_allow",
  report: "report_answer",
  release: "release_answer",
  renew: "renew_answer",
  cancel: "cancel_answer_unknown",
};

/** `script.check` and so on get each request, and return a frame or nothing. `seen` has them all. */
export async function mock(t, script = {}, path = undefined) {
  const seen = Object.fromEntries(Object.keys(Op).map((name) => [name, []]));
  const sockets = [];
  const server = createServer({ noDelay: true }, (socket) => {
    sockets.push(socket);
    let bytes = Buffer.alloc(0);
    socket.on("error", () => {});
    socket.on("data", (chunk) => {
      bytes = Buffer.concat([bytes, chunk]);
      while (bytes.length >= 16 && bytes.length >= bytes.readUInt32LE(0)) {
        const request = bytes.subarray(0, bytes.readUInt32LE(0));
        bytes = bytes.subarray(request.length);
        const name = Object.keys(Op).find((each) => Op[each] === request.readUInt16LE(4));
        seen[name].push(request);
        const frame = script[name] ? script[name](request, socket) : vector(USUAL[name]);
        if (Buffer.isBuffer(frame)) socket.write(answering(request, frame));
      }
    });
  });
  await once(server.listen(path ?? { port: 0, host: "127.0.0.1" }), "listening");
  const stop = () => {
    server.close();
    for (const socket of sockets) socket.destroy();
  };
  t.after(stop);
  const address = path ? `unix:${path}` : `127.0.0.1:${server.address().port}`;
  return { address, seen, sockets, stop };
}

/** A client whose timeout no test reaches, unless it sets another. */
export function clientOf(t, servers, options) {
  const lines = [];
  const client = new Client({
    api: "media",
    servers: [servers].flat().map((server) => server.address),
    timeoutMs: 120_000,
    log: (line) => lines.push(line),
    ...options,
  });
  t.after(() => void client.close());
  return Object.assign(client, { lines });
}

/** Lets a test move the clock that deadlines go by. */
export function clock(t) {
  const now = performance.now.bind(performance);
  let ahead = 0;
  t.mock.method(performance, "now", () => now() + ahead);
  return { advance: (ms) => (ahead += ms) };
}
