#!/usr/bin/env node
// Runs the binary, forwards signals to it, and exits with its status.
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
// Since Node 22.15, the binary can replace this process.
if (process.execve) {
  process.removeAllListeners("warning");
  process.execve(program, [program, ...process.argv.slice(2)], process.env);
}
// SIGKILL cannot be forwarded, so `tollkeeper demo` watches this process.
const env = { ...process.env, TOLLKEEPER_LAUNCHER_PID: String(process.pid) };
const child = spawn(program, process.argv.slice(2), { stdio: "inherit", env });
child.on("error", ({ message }) => fail(message));
for (const signal of ["SIGTERM", "SIGHUP"]) process.on(signal, () => child.kill(signal));
// A terminal sends SIGINT to both processes, and a second SIGINT would stop the server immediately.
process.on("SIGINT", () => process.stdin.isTTY || child.kill("SIGINT"));
child.on("exit", (code, signal) => {
  if (!signal) process.exit(code);
  process.removeAllListeners(signal);
  process.kill(process.pid, signal);
});
