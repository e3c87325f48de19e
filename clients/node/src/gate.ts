// The framework-independent part of the middleware: checks a request, and manages its permit and
// report. The framework adapters only read requests and send refusals.

import { validateHeaderName, validateHeaderValue } from "node:http";
import { isDeepStrictEqual } from "node:util";

import type { Header, Rendered, Verdict } from "./answers";
import type { Calls } from "./calls";
import { Client } from "./client";
import { type Asked, checks, type Decision, decision } from "./decision";
import { Delays, TIMER_MS_MAX } from "./delays";
import { messageOf, TollkeeperError } from "./errors";
import { type Exchange, onEnd, onStatus, type Upgrade } from "./exchange";
import { Permit } from "./leases";
import type { Log } from "./log";
import {
  dotsAsText,
  isFromUntrustedProxy,
  isPart,
  type Part,
  sendablePart,
  sendablePath,
} from "./parts";
import { type ClientOptions, demand } from "./settings";
import { type Amounts, type Attributes, type Lookup, own } from "./values";
import type { Caller } from "./waits";
import { Flag, Op } from "./wire";

/** The maximum number of requests that are delayed, or have told the server that they can wait. */
const DELAYED_MAX = 10_000;

type From<Request, T> = (request: Request) => T | undefined | PromiseLike<T | undefined>;

/**
 * Options common to all middleware: either client options or an existing `client` to share, plus
 * callbacks that read a request.
 */
export type MiddlewareOptions<Request> = (ClientOptions | { client: Client }) & {
  /**
   * Returns a request's attributes, and may be async. The result overrides the attributes that the
   * middleware supplies, such as `method`, `path` and `ip`.
   */
  attributes?: From<Request, Attributes> | undefined;
  /**
   * Returns a request's cost per meter, and may be async. Costs default to 1 for `requests` and 0
   * for every other meter.
   */
  costs?: From<Request, Amounts> | undefined;
};

/**
 * Framework-specific getters for the default attributes. Except for `path` and `method`, a getter
 * is called only if the policy uses the attribute.
 */
export type Defaults<Request> = Record<"method" | "path" | "ip", (request: Request) => unknown> &
  Record<Part, (request: Request) => string | undefined>;

/** An allowed request: the headers to add, and the callbacks to run when the request completes. */
export interface Pass {
  allowed: true;
  headers: Header[];
  release: (() => void) | undefined;
  report: ((status: number) => void) | undefined;
}

/** The response to a refused request. `decision` is set if a limit or rule denied the request. */
export type Refusal = Rendered & { allowed: false; decision?: Decision };

/** Decides whether each HTTP request may reach its handler. */
export class Gate<Request extends object> {
  private readonly calls: Calls;
  private readonly ownsClient: boolean;
  private readonly attributes: From<Request, Attributes> | undefined;
  private readonly costs: From<Request, Amounts> | undefined;
  private readonly delays = new Delays();
  private readonly target: string;
  private readonly isOff: boolean;
  private delayed = 0;

  constructor(
    { attributes, costs, ...rest }: MiddlewareOptions<Request>,
    private readonly defaults: Defaults<Request>,
  ) {
    for (const [name, given] of Object.entries({ attributes, costs })) {
      demand(given === undefined || typeof given === "function", `${name} must be a function`);
    }
    const off = process.env.TOLLKEEPER_OFF ?? "";
    this.isOff = ["1", "true"].includes(off);
    demand(
      this.isOff || ["", "0", "false"].includes(off),
      "TOLLKEEPER_OFF must be 1, true, 0 or false",
    );
    this.ownsClient = !("client" in rest);
    demand(this.ownsClient || Object.keys(rest).length === 1, "a client has its own settings");
    const client = "client" in rest ? rest.client : new Client(rest);
    demand(client instanceof Client, "client must be a Client");
    this.calls = client.calls;
    this.attributes = attributes;
    this.costs = costs;
    const { servers, api } = this.calls.settings;
    this.target = `${servers.map(({ text }) => text).join()} ${api}`;
    if (this.isOff)
      this.calls.log.once("off", "TOLLKEEPER_OFF is set, so every request passes without a check");
  }

  /** The client's log. */
  get log(): Log {
    return this.calls.log;
  }

  /**
   * Checks a request, which waits for a permit only until `caller` leaves. Rejects only if one of
   * the application's callbacks fails.
   */
  async admit(
    request: Request,
    exchange: Exchange | Upgrade | undefined,
    caller: Caller | undefined = exchange,
  ): Promise<Pass | Refusal> {
    if (this.isOff) return unchecked();
    // Read the address early: Node.js loses it on disconnect unless it has already been read.
    const socket = exchange?.request.socket;
    const address = socket?.remoteAddress;
    // A reset TCP socket still looks open. Its local address distinguishes it from a Unix socket.
    const hasLostAddress = !address && Boolean(socket?.destroyed === true || socket?.localAddress);
    let attributes = this.attributes?.(request);
    if (isPromise(attributes)) attributes = await attributes;
    let costs = this.costs?.(request);
    if (isPromise(costs)) costs = await costs;

    let method: unknown, ip: unknown;
    let path = own(attributes, "path") ?? sendablePath(this.defaults.path(request));
    // Cached, so that the report sees the same parts as the check even if the request is mutated.
    let parts: Map<Part, unknown> | undefined;
    const lookup: Lookup = (name) => {
      if (name === "path") return path;
      const value = own(attributes, name);
      if (value != null) return value;
      if (name === "method") return (method ??= this.defaults.method(request));
      if (isPart(name)) {
        parts ??= new Map();
        if (!parts.has(name)) parts.set(name, sendablePart(this.defaults[name](request)));
        return parts.get(name);
      }
      if (name !== "ip") return undefined;
      if (hasLostAddress) throw new TollkeeperError("invalid", "a caller left without an address");
      // A closed HTTP/2 stream loses its address, even if the address was read earlier.
      return (ip ??= this.defaults.ip(request) ?? address);
    };

    const question = [this.calls.settings.className, lookup("method"), path, attributes, costs];
    const asked: Asked = { target: this.target, question, verdict: undefined };
    if (this.isRepeated(request, asked)) return unchecked();

    const asText = dotsAsText(path);
    if (asText && !(await this.isUnmatched((name) => (name === "path" ? asText : lookup(name))))) {
      path = new TollkeeperError("invalid", "a segment . or .. of the path may hide a limit");
    }

    let verdict: Verdict | undefined;
    let release: (() => void) | undefined;
    const flags = Flag.numbers | Flag.rendered | (this.delayed < DELAYED_MAX ? Flag.canWait : 0);
    this.delayed += 1;
    try {
      verdict = asked.verdict = await this.calls.decide({
        op: Op.check,
        flags,
        lookup,
        costs,
        caller,
      });
      if (exchange && typeof ip === "string") this.lookForProxy(exchange, ip);
      release = verdict.permit && this.hold(new Permit(this.calls, verdict.permit));
      if (verdict.delayMs > 0 && !(await this.delays.wait(verdict.delayMs, exchange))) {
        release?.();
        return this.sendable(plain(503, [], "Service Unavailable"));
      }
    } catch (error) {
      if (!(error instanceof TollkeeperError)) throw error;
      if (!error.allowed) return this.refusal(error);
    } finally {
      this.delayed -= 1;
    }
    if (verdict?.allowed === false) {
      const { handle, response = plain(handle.deniedStatus, handle.staticHeaders) } = verdict;
      return { ...this.sendable(response), decision: decision(verdict) };
    }
    // A new policy may count reports before the cached handle reflects that.
    const handle = verdict?.handle ?? this.calls.nodes.handle;
    const isNewPolicy = verdict !== undefined && verdict.policyVersion !== handle?.policyVersion;
    const pass: Pass = {
      allowed: true,
      headers: verdict?.response?.headers ?? [],
      release,
      report: handle?.countsReports || isNewPolicy ? this.reporter(lookup, costs) : undefined,
    };
    if (exchange && "response" in exchange) this.attach(pass, exchange);
    return pass;
  }

  /** Closes the client, unless the application supplied the client. */
  async close(): Promise<void> {
    if (this.ownsClient) await this.calls.close();
  }

  /** Drops and logs the headers that Node.js would reject. A value can echo the caller's input. */
  validHeaders(headers: Header[]): Header[] {
    return headers.filter(([name, value]) => {
      try {
        validateHeaderName(name);
        validateHeaderValue(name, value);
        return true;
      } catch (error) {
        this.calls.log.warn("header", `a header was left out: ${messageOf(error)}`);
        return false;
      }
    });
  }

  /** Records a check, and returns whether the request has already passed an identical check. */
  private isRepeated(request: Request, asked: Asked): boolean {
    const earlier = checks.get(request) ?? [];
    checks.set(request, [...earlier, asked]);
    const alike = earlier.filter(({ target }) => target === asked.target);
    if (alike.length === 0) return false;
    const isSame = alike.some(({ question }) => isDeepStrictEqual(question, asked.question));
    const then = isSame ? "counts once" : "counts twice in each limit that applies both times";
    this.calls.log.once("twice", `a request meets the middleware twice, and ${then}`);
    return isSame;
  }

  private lookForProxy({ request }: Exchange | Upgrade, ip: string): void {
    const { log } = this.calls;
    if (log.toldOnce.has("proxy") || !isFromUntrustedProxy(request, ip)) return;
    const advice = "have the framework trust it, or return ip from attributes";
    log.once("proxy", `all callers behind the proxy ${ip} share one counter: ${advice}`);
  }

  /** Returns whether the server confirms that no limit or rule in the policy matches a request. */
  private async isUnmatched(lookup: Lookup): Promise<boolean> {
    try {
      return (await this.calls.decide({ op: Op.peek, flags: 0, lookup, costs: {} })).unmatched;
    } catch (error) {
      if (error instanceof TollkeeperError) return false;
      throw error;
    }
  }

  private attach({ headers, release, report }: Pass, exchange: Exchange): void {
    if (release) onEnd(exchange, release);
    if (report) onStatus(exchange, report);
    if (exchange.response.headersSent) return;
    for (const [name, value] of headers) {
      try {
        exchange.response.setHeader(name, value);
      } catch (error) {
        this.calls.log.warn("header", `a header was left out: ${messageOf(error)}`);
      }
    }
  }

  /**
   * Renews `permit` periodically. Returns a function that stops renewing and releases the permit.
   */
  private hold(permit: Permit): () => void {
    const { log } = this.calls;
    let isRenewing = false;
    let isReleased = false;
    const renew = async (): Promise<void> => {
      isRenewing = true;
      try {
        if ((await permit.renew()) || isReleased) return;
        clearInterval(timer);
        log.warn("permit", "a permit ended before its request did");
      } catch (error) {
        log.warn("permit", `a permit was not renewed: ${messageOf(error)}`);
      } finally {
        isRenewing = false;
      }
    };
    const everyMs = Math.min(permit.expiresAfterMs / 3, TIMER_MS_MAX);
    const timer = setInterval(() => void (isRenewing || renew()), everyMs).unref();
    return () => {
      isReleased = true;
      clearInterval(timer);
      permit.release().catch((error: unknown) => {
        log.warn("permit", `a permit was not released: ${messageOf(error)}`);
      });
    };
  }

  private reporter(lookup: Lookup, costs: Amounts | undefined): (status: number) => void {
    return (status) => {
      const withStatus: Lookup = (name) => (name === "status" ? status : lookup(name));
      this.calls.report(withStatus, costs).catch((error: unknown) => {
        this.calls.log.warn("report", `a report was not counted: ${messageOf(error)}`);
      });
    };
  }

  private refusal({ kind, message }: TollkeeperError): Refusal {
    const { handle } = this.calls.nodes;
    if (kind === "setup") return this.sendable(plain(500, [], "Internal Server Error"));
    if (kind === "invalid") {
      this.calls.log.warn("invalid", `a request was refused with 400: ${message}`);
      return this.sendable(plain(400, handle?.staticHeaders ?? [], "Bad Request"));
    }
    const status = handle?.deniedStatus ?? 503;
    const text = status === 503 ? "Service Unavailable" : undefined;
    return this.sendable(plain(status, handle?.staticHeaders ?? [], text));
  }

  /** Builds a refusal, adding `Content-Type` and dropping headers that Node.js would reject. */
  private sendable(response: Rendered): Refusal {
    const { contentType } = response;
    const type: Header[] = contentType === "" ? [] : [["Content-Type", contentType]];
    const headers = this.validHeaders([...response.headers, ...type]);
    return { ...response, headers, allowed: false };
  }
}

/** Returns the policy's denial headers without `Content-Type`, for use with a custom body. */
export function besideOwnBody({ headers }: Refusal): Header[] {
  return headers.filter(([name]) => name.toLowerCase() !== "content-type");
}

/** Throws a `TypeError` unless `onDenied` is a function or `undefined`. */
export function demandFunction(onDenied: unknown): void {
  demand(onDenied === undefined || typeof onDenied === "function", "onDenied must be a function");
}

function unchecked(): Pass {
  return { allowed: true, headers: [], release: undefined, report: undefined };
}

function plain(status: number, headers: Header[], text?: string): Rendered {
  if (text === undefined) return { status, headers, contentType: "", body: undefined };
  return { status, headers, contentType: "text/plain; charset=utf-8", body: Buffer.from(text) };
}

function isPromise<T>(value: T | PromiseLike<T>): value is PromiseLike<T> {
  return typeof (value as Partial<PromiseLike<T>> | undefined)?.then === "function";
}
