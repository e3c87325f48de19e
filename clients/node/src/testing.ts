// Runs a real Tollkeeper server for an application's tests. Works with any test runner.

import { spawn } from "node:child_process";
import { createRequire } from "node:module";
import type { Socket } from "node:net";
import { join } from "node:path";

/** The timeout for server startup. */
const PATIENCE_MS = 60_000;

/** A running test server. */
export interface TestServer {
  /** The address of the binary protocol listener, as `HOST:PORT`. */
  address: string;
  /** The address of the admin API, as `HOST:PORT`. */
  admin: string;
  /**
   * Clears all counters, identities and overrides, and advances the clock to the start of the next
   * minute.
   */
  reset: () => Promise<void>;
  /** Advances the server's clock. */
  advance: (milliseconds: number) => Promise<void>;
  /**
   * Posts `body` to an admin API route, such as `/v1/identities`, and returns the JSON response.
   */
  post: (path: string, body: object) => Promise<unknown>;
  /** Stops the server. The server also stops when this process exits. */
  close: () => void;
}

/**
 * Starts a test server. Clients and middleware created afterwards connect to the test server
 * instead of their configured servers.
 *
 * @param policy - The path of the policy file.
 */
export async function startServer(policy: string): Promise<TestServer> {
  const flags = [`--policy=${policy}`, "--listen=127.0.0.1:0", "--admin=127.0.0.1:0"];
  // Keep the developer's own settings, such as a data directory, away from the test server.
  const others = Object.entries(process.env).filter(([name]) => !name.startsWith("TOLLKEEPER_"));
  const env = Object.fromEntries(others);
  const child = spawn(program(), ["serve", "--for-tests", ...flags], { env });
  const kill = (): void => void child.kill("SIGKILL");
  const timer = setTimeout(kill, PATIENCE_MS);
  let [output, log] = ["", ""];
  child.stderr.on("data", (text: Buffer) => (log = (log + text.toString()).slice(-65_536)));
  const [, address = "", admin = ""] = await new Promise<string[]>((resolve, reject) => {
    child.stdout.on("data", (text: Buffer) => {
      const ready = /binary (\S+) .*?admin http:\/\/(\S+) /.exec((output += text.toString()));
      if (ready) resolve(ready);
    });
    child.on("error", ({ message }) => {
      const advice = "install tollkeeper-server, or set TOLLKEEPER_PROGRAM";
      reject(new Error(`tollkeeper: ${message}: ${advice}`));
    });
    child.on("close", () => {
      reject(new Error(`tollkeeper: the server did not start: ${log}`));
    });
  }).finally(() => {
    clearTimeout(timer);
  });

  // The server must not keep the test process alive.
  child.unref();
  for (const stream of child.stdio) (stream as Socket).unref();
  process.on("exit", kill);
  const outer = process.env.TOLLKEEPER_TEST_SERVER ?? "";
  process.env.TOLLKEEPER_TEST_SERVER = address;

  const post = async (path: string, body: object): Promise<unknown> => {
    const response = await fetch(`http://${admin}${path}`, {
      method: "POST",
      headers: { "content-type": "application/json" },
      body: JSON.stringify(body),
    });
    if (!response.ok) throw new Error(`tollkeeper: ${await response.text()}`);
    return response.json();
  };
  return {
    address,
    admin,
    post,
    reset: async () => {
      await post("/v1/test/reset", {});
    },
    advance: async (milliseconds) => {
      await post("/v1/test/advance", { by: `${String(Math.round(milliseconds))}ms` });
    },
    close: () => {
      kill();
      process.off("exit", kill);
      if (process.env.TOLLKEEPER_TEST_SERVER === address)
        process.env.TOLLKEEPER_TEST_SERVER = outer;
    },
  };
}

/**
 * Locates the server binary: `TOLLKEEPER_PROGRAM`, then the application's `tollkeeper-server`
 * package, then `tollkeeper` on the PATH.
 */
function program(): string {
  if (process.env.TOLLKEEPER_PROGRAM) return process.env.TOLLKEEPER_PROGRAM;
  try {
    return createRequire(join(process.cwd(), "package.json"))("tollkeeper-server") as string;
  } catch {
    return "tollkeeper";
  }
}
