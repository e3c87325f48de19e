// Loads TLS certificates and the token. The files are reloaded for each new connection, so that
// rotated credentials take effect.

import { existsSync, readFileSync } from "node:fs";
import { join, resolve } from "node:path";
import { type ConnectionOptions, createSecureContext } from "node:tls";

import { messageOf } from "./errors";

/** The maximum size of a token. */
export const TOKEN_BYTES_MAX = 2048;

/** The client's TLS options and token. If a reload fails, the last valid values stay in use. */
export class Credentials {
  tls: ConnectionOptions | undefined;
  private readonly directory: string | undefined;
  private readonly tokenFile: string | undefined;

  /** Loads the credentials. Throws if a file is unreadable or invalid. */
  constructor(
    tls: string | ConnectionOptions | undefined,
    public token: string | undefined,
    tokenFile: string | undefined,
  ) {
    this.directory = typeof tls === "string" ? resolve(tls) : undefined;
    this.tokenFile = tokenFile && resolve(tokenFile);
    this.tls = typeof tls === "string" ? certificates(tls) : tls && usable(tls);
    if (tokenFile) this.token = tokenIn(tokenFile);
  }

  /**
   * Reloads the files. Returns an error message if a file is unusable, which can happen in the
   * middle of a rotation.
   */
  renew(): string | undefined {
    let problem: string | undefined;
    try {
      if (this.directory) this.tls = certificates(this.directory);
    } catch (error) {
      problem = messageOf(error);
    }
    return this.renewToken() ?? problem;
  }

  /** Reloads only the token file. Returns an error message if the file is unusable. */
  renewToken(): string | undefined {
    try {
      if (this.tokenFile) this.token = tokenIn(this.tokenFile);
    } catch (error) {
      return messageOf(error);
    }
    return undefined;
  }
}

function certificates(directory: string): ConnectionOptions {
  const read = (name: string): Buffer => readFileSync(join(directory, name));
  const hasOwn = ["tls.crt", "tls.key"].some((name) => existsSync(join(directory, name)));
  const ca = read("ca.crt");
  if (!ca.includes("BEGIN CERTIFICATE")) {
    throw new TypeError(`tollkeeper: ${join(directory, "ca.crt")} has no certificate`);
  }
  return usable(hasOwn ? { ca, cert: read("tls.crt"), key: read("tls.key") } : { ca });
}

function usable(options: ConnectionOptions): ConnectionOptions {
  createSecureContext(options);
  return options;
}

function tokenIn(file: string): string {
  const token = readFileSync(file, "utf8").trim();
  if (token !== "" && Buffer.byteLength(token) <= TOKEN_BYTES_MAX) return token;
  throw new TypeError(`tollkeeper: ${file} must have a token of 1 to 2,048 bytes`);
}
