// Runs the README's recipes in real NestJS and Next.js, which it installs under $CLIENTS_WORK.
// Usage: node recipes.mjs BINARY

import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { mkdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { dirname, join, resolve } from "node:path";

const here = import.meta.dirname;
const binary = resolve(process.argv[2]);
const work = resolve(process.env.CLIENTS_WORK, "recipes");
const readme = readFileSync(join(here, "../README.md"), "utf8");
const recipe = (name) => readme.split(`In **${name}**`)[1].split(/```(?:js)?\n/)[1];

const dependencies = {
  ...Object.fromEntries(
    ["common", "core", "platform-express"].map((name) => [`@nestjs/${name}`, "12.9.0"]),
  ),
  "reflect-metadata": "0.2.2",
  rxjs: "7.8.2",
  next: "16.5.3",
  react: "19.3.1",
  "react-dom": "19.3.1",
  tollkeeper: "file:../node/package",
};
const files = {
  "package.json": JSON.stringify({ private: true, type: "module", dependencies }),
  "shop.toml": `schema = 1
[api.shop]
limit.pay = { on = "POST /pay", per = ["user"], sliding = "2/day" }
denied.body = '{"error": "slow down"}'
headers.always.X-Left = "{binding.remaining}"`,
  "app/pay/route.js": recipe("Next.js"),
  "app/login.js": `export const login = async (request) => ({ name: request.headers.get("x-user") });`,
  "guard.js": recipe("NestJS"),
  // Without a compiler, decorators are plain calls.
  "nest.js": `import { Controller, HttpCode, Module, Post, Req, UseGuards } from "@nestjs/common";
import { NestFactory } from "@nestjs/core";
import { decisionOf } from "tollkeeper";
import { LimitGuard } from "./guard.js";
class LoginGuard {
  canActivate(context) {
    const request = context.switchToHttp().getRequest();
    return Boolean((request.user = { name: request.get("x-user") }));
  }
}
class Shop {
  pay(request) { return { left: decisionOf(request).remaining }; }
}
class App {}
const pay = [Shop.prototype, "pay", Object.getOwnPropertyDescriptor(Shop.prototype, "pay")];
for (const decorate of [Post("pay"), HttpCode(200), UseGuards(LoginGuard, LimitGuard)]) decorate(...pay);
Req()(Shop.prototype, "pay", 0);
Controller()(Shop);
Module({ controllers: [Shop] })(App);
const app = await NestFactory.create(App, { logger: ["error"] });
await app.listen(0, "127.0.0.1");
console.log(await app.getUrl());`,
};

const env = { ...process.env, NEXT_TELEMETRY_DISABLED: "1" };
const run = (program, ...words) =>
  execFileSync(program, words, { cwd: work, env, stdio: "inherit" });

/** Starts a program that ends with this one, and returns the address that it prints. */
function start(pattern, program, ...words) {
  const child = spawn(program, words, { cwd: work, env, stdio: ["ignore", "pipe", "inherit"] });
  process.on("exit", () => child.kill("SIGKILL"));
  return new Promise((found, failed) => {
    let printed = "";
    child.on("exit", () => failed(new Error(`${program} has ended: ${printed}`)));
    child.stdout.on("data", (text) => {
      const match = pattern.exec((printed += text));
      if (match) found(match[1]);
    });
  });
}

for (const [name, text] of Object.entries(files)) {
  mkdirSync(dirname(join(work, name)), { recursive: true });
  writeFileSync(join(work, name), text);
}
run(join(here, "app"), "install");
rmSync(join(work, "node_modules/tollkeeper"), { recursive: true, force: true });
run("npm", "install", "--install-links", "--no-package-lock", "--ignore-scripts", "--no-audit");
const serve = ["serve", "--policy=shop.toml", "--listen=127.0.0.1:0", "--admin=127.0.0.1:0"];
env.TOLLKEEPER_SERVERS = await start(/binary (\S+)\s/, binary, ...serve);
const next = "node_modules/next/dist/bin/next";
run("node", next, "build");

for (const words of [["nest.js"], [next, "start", "--hostname=127.0.0.1", "--port=0"]]) {
  const url = await start(/(http:\/\/127[\d.:]+)\s/, "node", ...words);
  const answers = [];
  for (const user of ["ann", "ann", "ann", "bob"]) {
    const headers = { "x-user": user + words[0] };
    const response = await fetch(`${url}/pay`, { method: "POST", headers });
    answers.push([response.status, response.headers.get("x-left"), await response.json()]);
  }
  assert.deepEqual(answers, [
    [200, "1", { left: 1 }],
    [200, "0", { left: 0 }],
    [429, "0", { error: "slow down" }],
    [200, "1", { left: 1 }],
  ]);
  console.log(`${words[0]} passed`);
}
process.exit();
