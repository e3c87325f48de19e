#!/usr/bin/env node
// Runs the program, passes signals on to it, and ends as it does.
const { spawn } = require("node:child_process");

function fail(why) {
  console.error(`tollkeeper: ${why}`);
  process.exit(2);
}

let program;
try {
  program = require("./index.js");
} catch {
  fail(`no program is installed for ${process.platform} on ${process.arch}; did you omit optional packages?`);
}
// From Node 22.15 on, the program can take this process's place.
if (process.execve) {
  process.removeAllListeners("warning");
  process.execve(program, [program, ...process.argv.slice(2)], process.env);
}
// SIGKILL cannot be passed on, so `tollkeeper demo` watches this process.
const env = { ...process.env, TOLLKEEPER_LAUNCHER_PID: String(process.pid) };
const child = spawn(program, process.argv.slice(2), { stdio: "inherit", env });
child.on("error", ({ message }) => fail(message));
for (const signal of ["SIGTERM", "SIGHUP"]) process.on(signal, () => child.kill(signal));
// A terminal sends this one to both processes, and a second one would end the server at once.
process.on("SIGINT", () => process.stdin.isTTY || child.kill("SIGINT"));
child.on("exit", (code, signal) => {
  if (!signal) process.exit(code);
  process.removeAllListeners(signal);
  process.kill(process.pid, signal);
});
