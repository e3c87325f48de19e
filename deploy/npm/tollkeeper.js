#!/usr/bin/env node
// Replaces this process with the binary, which then gets its signals and sets its exit status.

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
// `execve` is experimental, and would print a warning if it fails.
process.removeAllListeners("warning");
try {
  process.execve(program, [program, ...process.argv.slice(2)]);
} catch ({ message }) {
  fail(message);
}
