// Checks the settings of a client and fills in the defaults. Wrong settings throw at the start.

import { existsSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { type ConnectionOptions, createSecureContext } from "node:tls";

export interface ClientOptions {
  /** The name of an API in the policy, or `API/CLASS`. */
  api: string;
  /** `HOST:PORT` of each node, as a list or with commas between. The default is `127.0.0.1:7440`. */
  servers?: string | readonly string[] | undefined;
  /** The longest wait for a decision, with all tries. The default is 2,000. */
  timeoutMs?: number | undefined;
  /** A principal's token. */
  token?: string | undefined;
  /** The directory that `tollkeeper cert client` made, or options for `tls.connect`. */
  tls?: string | ConnectionOptions | undefined;
  /** What happens to requests until a server has told the policy. The default is `allow`. */
  whenUnavailable?: "allow" | "deny" | undefined;
  /** Gets each warning as one line. The default is `console.warn`. */
  log?: ((line: string) => void) | undefined;
}

export interface Address {
  host: string;
  port: number;
  text: string;
}

export interface Settings {
  api: string;
  className: string;
  servers: Address[];
  timeoutMs: number;
  token: string | undefined;
  /** It is called for each connection, so that renewed certificates are used. */
  tls: (() => ConnectionOptions) | undefined;
  allowsWhenUnavailable: boolean;
  log: (line: string) => void;
}

const NAMES = ["api", "servers", "timeoutMs", "token", "tls", "whenUnavailable", "log"];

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
  const isTime = Number.isFinite(timeoutMs) && timeoutMs >= 1 && timeoutMs <= 3_600_000;
  demand(isTime, "timeoutMs must be a number between 1 and 3,600,000");
  demand(token === undefined || isText(token, 2048), "token must be text of 1 to 2,048 bytes");
  const unavailable: string = options.whenUnavailable ?? "allow";
  demand(["allow", "deny"].includes(unavailable), "whenUnavailable must be allow or deny");
  demand(typeof log === "function", "log must be a function");
  const isTls = ["undefined", "string", "object"].includes(typeof tls);
  demand(isTls, "tls must be a directory, or options for tls.connect");

  const readTls = typeof tls === "string" ? () => certificates(tls) : tls && (() => tls);
  if (readTls) createSecureContext(readTls());
  return {
    api,
    className,
    servers: list.map(address),
    timeoutMs,
    token,
    tls: readTls,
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
  const [, ipv6, name, digits] = /^(?:\[([^\]]+)\]|([^\s:/[\]]+)):(\d+)$/.exec(text) ?? [];
  const [host, port] = [ipv6 ?? name, Number(digits)];
  const isValid = host !== undefined && port >= 1 && port <= 65_535;
  demand(isValid, `a server must be HOST:PORT, but is ${JSON.stringify(given)}`);
  return { host, port, text };
}

function certificates(directory: string): ConnectionOptions {
  const read = (name: string): Buffer => readFileSync(join(directory, name));
  const hasOwn = ["tls.crt", "tls.key"].some((name) => existsSync(join(directory, name)));
  const ca = read("ca.crt");
  demand(ca.includes("BEGIN CERTIFICATE"), `${join(directory, "ca.crt")} has no certificate`);
  return hasOwn ? { ca, cert: read("tls.crt"), key: read("tls.key") } : { ca };
}
