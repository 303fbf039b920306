/** Turns the options of `connect` and the environment into checked settings. */

import { readFileSync } from "node:fs";
import { isIPv4, isIPv6 } from "node:net";
import { invalid, messageOf } from "./errors.ts";

/** `console` is one, and so are the loggers of pino and winston. */
export interface Logger {
  info(message: string): void;
  warn(message: string): void;
}

/** A call that the application has made. */
export interface Call {
  /** Such as `get`, `transact` or `lock`. */
  operation: string;
  key: string | undefined;
}

/** Wraps each call, with all its retries. It must return the result of `run`. */
export type CallHook = <T>(call: Call, run: () => Promise<T>) => Promise<T>;

export interface ConnectOptions {
  /** The default limit for each call in milliseconds, including its retries: 5,000. */
  timeout?: number;
  /** A file with the token, which may be replaced while the client runs. By default, `$RUSHKV_TOKEN_FILE`. */
  tokenFile?: string;
  /** A file with the certificate authorities to trust, if the URL has no `ca`. By default, `$RUSHKV_CA_FILE`. */
  caFile?: string;
  /** Gets outages and lost locks. By default, warnings go to the console. */
  logger?: Logger;
  onCall?: CallHook;
}

/** Whom a client trusts: the CA with this hash, these certificates, or else the operating system. */
export interface Trust {
  hash: string | undefined;
  certificates: string | undefined;
}

export interface Target {
  /** Each has the form `host:port`. */
  addresses: string[];
  token: string | undefined;
  /** Not set without TLS. */
  trust: Trust | undefined;
}

export interface Settings extends Target {
  tokenFile: string | undefined;
  timeout: number;
  logger: Logger;
}

export function settingsOf(url: string | undefined, options: ConnectOptions): Settings {
  // An explicit address must not get the token of another cluster.
  const variable = (name: string): string | undefined =>
    url === undefined ? process.env[name]?.trim() || undefined : undefined;
  const target = parseTarget(url ?? variable("RUSHKV_URL") ?? variable("RUSHKV_SERVER") ?? "localhost:8080");
  const caFile = options.caFile ?? variable("RUSHKV_CA_FILE");
  if (caFile !== undefined && !target.trust?.hash) target.trust = { hash: undefined, certificates: readText(caFile) };
  const tokenFile = options.tokenFile ?? (target.token ? undefined : variable("RUSHKV_TOKEN_FILE"));
  if (tokenFile !== undefined) {
    if (!target.trust) throw invalid("a token needs TLS; connect with the URL that rushkvctl user add prints");
    target.token = readToken(tokenFile);
  }
  const logger = options.logger ? contained(options.logger) : CONSOLE;
  return { ...target, tokenFile, logger, timeout: checkTimeout(options.timeout ?? 5000) };
}

const CONSOLE: Logger = { info: () => {}, warn: (message) => console.warn(`rushkv: ${message}`) };

/** The log is only used in an outage, when an error of the logger would hide the real one. */
function contained(logger: Logger): Logger {
  const writer =
    (level: keyof Logger) =>
    (message: string): void => {
      try {
        logger[level](message);
      } catch {
        CONSOLE[level](message);
      }
    };
  return { info: writer("info"), warn: writer("warn") };
}

export function checkTimeout(timeout: number): number {
  if (typeof timeout === "number" && timeout > 0) return timeout;
  throw invalid(`the timeout is ${timeout}; use a positive number of milliseconds`);
}

/** Parses a URL, or a list of addresses. No error quotes the text, because a token can be in any part of it. */
export function parseTarget(text: string): Target {
  const trimmed = text.trim();
  if (!/[/@]|rushkv-(token|secret)-/.test(trimmed)) {
    return { addresses: parseAddresses(trimmed), token: undefined, trust: undefined };
  }
  const parts = /^rushkv:\/\/(?:([^@]*)@)?([^/?@]*)\/?(?:\?(?:ca=([0-9a-f]{64}))?)?$/i.exec(trimmed);
  if (!parts)
    throw invalid("the URL is invalid; use rushkv://TOKEN@HOST:PORT,HOST:PORT/?ca=HASH, or HOST:PORT without TLS");
  const [, token, addresses = "", hash] = parts;
  return {
    addresses: parseAddresses(addresses),
    token: token === undefined ? undefined : checkToken(token),
    trust: { hash: hash?.toLowerCase(), certificates: undefined },
  };
}

function parseAddresses(list: string): string[] {
  const addresses = list
    .split(",")
    .map((address) => address.trim())
    .filter(Boolean);
  if (addresses.length === 0)
    throw invalid("there is no address; use HOST:PORT, or the URL that rushkvctl user add prints");
  return addresses.map((address, at) => {
    const { host, port } = splitAddress(address.replace("%25", "%"));
    const isName =
      /^(?!rushkv-(token|secret)-)(\w[\w-]{0,62}\.)*\w[\w-]{0,62}\.?$/.test(host) && !/^[\d.]+$/.test(host);
    const isValid = isIPv6(host) || (!address.startsWith("[") && (isIPv4(host) || isName));
    if (!isValid || !(port > 0 && port < 65536)) throw invalid(`address ${at + 1} is invalid; use HOST:PORT`);
    return isIPv6(host) ? `[${host}]:${port}` : `${host}:${port}`;
  });
}

/** The host is empty if the address is invalid. */
export function splitAddress(address: string): { host: string; port: number } {
  if (isIPv6(address)) return { host: address, port: 8080 };
  const [, bracketed, plain, port = "8080"] = /^(?:\[(.+)\]|([^:]+))(?::(\d+))?$/.exec(address) ?? [];
  return { host: bracketed ?? plain ?? "", port: Number(port) };
}

function checkToken(token: string): string {
  if (token.startsWith("rushkv-secret-"))
    throw invalid("this is the cluster secret; use a token from rushkvctl user add");
  if (!/^[\w.~+/=-]{1,4096}$/.test(token))
    throw invalid("the token is invalid; use the one that rushkvctl user add prints");
  return token;
}

export function readToken(file: string): string {
  return checkToken(readText(file).trim());
}

function readText(file: string): string {
  // Whatever is in the place of the path, the error would show it.
  if (/rushkv-(token|secret)-\w{16}/.test(file))
    throw invalid("a token is in the place of a file; pass the path of a file");
  try {
    return readFileSync(file, "utf8");
  } catch (error) {
    throw invalid(`can't read ${file}: ${messageOf(error)}`);
  }
}
