// Checks the settings of a client and fills in the defaults. Wrong settings throw at the start.

import type { ConnectionOptions } from "node:tls";

import { Credentials, TOKEN_BYTES_MAX } from "./credentials";

export interface ClientOptions {
  /** The name of an API in the policy, or `API/CLASS`. */
  api: string;
  /**
   * `HOST:PORT` or `unix:/PATH` of each node, as a list or with commas between. A Unix socket never
   * has TLS. The default is `127.0.0.1:7440`.
   */
  servers?: string | readonly string[] | undefined;
  /** Whether calls move to the leader while their answers come from the log. The default is true. */
  preferLeader?: boolean | undefined;
  /** The longest wait for a decision, with all tries. The default is 2,000. */
  timeoutMs?: number | undefined;
  /** A principal's token. */
  token?: string | undefined;
  /** A file with the token, in place of `token`. It is read for each connection. */
  tokenFile?: string | undefined;
  /** The directory that `tollkeeper cert client` made, or options for `tls.connect`. */
  tls?: string | ConnectionOptions | undefined;
  /** What happens to requests until a server has told the policy. The default is `allow`. */
  whenUnavailable?: "allow" | "deny" | undefined;
  /** Gets each warning as one line. The default is `console.warn`. */
  log?: ((line: string) => void) | undefined;
}

export type Address = TcpAddress | UnixAddress;

export interface TcpAddress {
  host: string;
  port: number;
  text: string;
}

export interface UnixAddress {
  path: string;
  text: string;
}

export interface Settings {
  api: string;
  className: string;
  servers: Address[];
  prefersLeader: boolean;
  timeoutMs: number;
  credentials: Credentials;
  allowsWhenUnavailable: boolean;
  log: (line: string) => void;
}

/** The longest path of a Unix socket. Node may cut off a longer one without an error. */
const SOCKET_PATH_BYTES_MAX = process.platform === "linux" ? 107 : 103;

const NAMES = [
  "api",
  "servers",
  "preferLeader",
  "timeoutMs",
  "token",
  "tokenFile",
  "tls",
  "whenUnavailable",
  "log",
];

export function settle(options: ClientOptions): Settings {
  const { servers = "127.0.0.1:7440", timeoutMs = 2000, token, tls, log = console.warn } = options;
  const unknown = Object.keys(options).find((name) => !NAMES.includes(name));
  demand(unknown === undefined, `there is no option ${unknown ?? ""}`);

  const [api = "", className = "", ...rest] = isText(options.api, 129)
    ? options.api.split("/")
    : [];
  const isClass = className === "" ? options.api === api : isText(className, 64);
  demand(isText(api, 64) && isClass && rest.length === 0, "api must be API or API/CLASS");

  const list = typeof servers === "string" ? servers.split(",") : servers;
  demand(list.length > 0, "servers must have an address");
  const { preferLeader = true } = options;
  demand(typeof preferLeader === "boolean", "preferLeader must be true or false");
  const isTime = Number.isFinite(timeoutMs) && timeoutMs >= 1 && timeoutMs <= 3_600_000;
  demand(isTime, "timeoutMs must be a number between 1 and 3,600,000");
  demand(
    token === undefined || isText(token, TOKEN_BYTES_MAX),
    "token must be text of 1 to 2,048 bytes",
  );
  const { tokenFile } = options;
  demand(tokenFile === undefined || isText(tokenFile, Infinity), "tokenFile must be a path");
  demand(token === undefined || tokenFile === undefined, "give token or tokenFile, but not both");
  const unavailable: string = options.whenUnavailable ?? "allow";
  demand(["allow", "deny"].includes(unavailable), "whenUnavailable must be allow or deny");
  demand(typeof log === "function", "log must be a function");
  const isTls = ["undefined", "string", "object"].includes(typeof tls);
  demand(isTls, "tls must be a directory, or options for tls.connect");

  const addresses = list.map(address);
  // The server of a test takes the place of all others, and needs no credentials.
  const forTests = process.env.TOLLKEEPER_TEST_SERVER;
  return {
    api,
    className,
    servers: forTests ? [address(forTests)] : addresses,
    prefersLeader: preferLeader,
    timeoutMs,
    credentials: forTests
      ? new Credentials(undefined, undefined, undefined)
      : new Credentials(tls, token, tokenFile),
    allowsWhenUnavailable: unavailable === "allow",
    log,
  };
}

export function demand(holds: boolean, message: string): asserts holds {
  if (!holds) throw new TypeError(`tollkeeper: ${message}`);
}

function isText(value: unknown, bytesMax: number): boolean {
  return typeof value === "string" && value !== "" && Buffer.byteLength(value) <= bytesMax;
}

function address(given: string): Address {
  const text = given.trim();
  const path = /^unix:(?:\/\/)?(\/[^/,\0][^,\0]*)$/.exec(text)?.[1];
  if (path !== undefined) {
    const bytes = Buffer.byteLength(path);
    demand(
      bytes <= SOCKET_PATH_BYTES_MAX,
      `the path of a socket may have ${SOCKET_PATH_BYTES_MAX} bytes, but ${path} has ${bytes}`,
    );
    return { path, text };
  }
  const [, ipv6, name, digits] = /^(?:\[([^\]]+)\]|([^\s:/[\]]+)):(\d+)$/.exec(text) ?? [];
  const [host, port] = [ipv6 ?? name, Number(digits)];
  const isValid = host !== undefined && port >= 1 && port <= 65_535;
  demand(isValid, `a server must be HOST:PORT or unix:/PATH, but is ${JSON.stringify(given)}`);
  return { host, port, text };
}
