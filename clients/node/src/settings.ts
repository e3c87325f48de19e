// Client options and their validation. Invalid options throw when the client is created.

import type { ConnectionOptions } from "node:tls";

import { Credentials, TOKEN_BYTES_MAX } from "./credentials";

/** Options for creating a `Client`. */
export interface ClientOptions {
  /** The name of an API in the policy, as `API` or `API/CLASS`. */
  api: string;
  /**
   * The address of each node (`HOST:PORT` or `unix:/PATH`), as an array or a comma-separated
   * string. Unix sockets never use TLS. Defaults to `127.0.0.1:7440`.
   */
  servers?: string | readonly string[] | undefined;
  /**
   * Whether to switch to the Raft leader while decisions go through the Raft log. Defaults to
   * `true`.
   */
  preferLeader?: boolean | undefined;
  /** The timeout for a call, including all retries, from 1 to 3,600,000 ms. Defaults to 2,000. */
  timeoutMs?: number | undefined;
  /**
   * The token that authenticates the client as a principal. Mutually exclusive with `tokenFile`.
   */
  token?: string | undefined;
  /** The path of a file that contains the token. The file is reloaded for each new connection. */
  tokenFile?: string | undefined;
  /** Enables TLS: a directory created by `tollkeeper cert client`, or options for `tls.connect`. */
  tls?: string | ConnectionOptions | undefined;
  /**
   * Whether to fail open (`allow`) or fail closed (`deny`) until the client has received the
   * policy's own setting from a server. Defaults to `allow`.
   */
  whenUnavailable?: "allow" | "deny" | undefined;
  /** Receives each warning as a single line. Defaults to `console.warn`. */
  log?: ((line: string) => void) | undefined;
}

/** A parsed server address. `text` is the address as configured, for use in messages. */
export type Address = TcpAddress | UnixAddress;

/** The address of a TCP or TLS listener. */
export interface TcpAddress {
  host: string;
  port: number;
  text: string;
}

/** The address of a Unix domain socket. */
export interface UnixAddress {
  path: string;
  text: string;
}

/** Validated client options, with defaults applied. */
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

/** The maximum length of a Unix socket path. Node.js may silently truncate a longer path. */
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

/** Validates `options` and applies the defaults. Throws a `TypeError` if an option is invalid. */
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
  // A test server replaces all configured servers, and needs no credentials.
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

/** Throws a `TypeError` with `message` unless `holds` is true. */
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
