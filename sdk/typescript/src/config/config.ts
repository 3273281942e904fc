/**
 * Resolves a client's settings from its options, the environment, `./.runstate/env` and the defaults, in that order.
 */

import { X509Certificate } from 'node:crypto';
import { readFileSync } from 'node:fs';
import { homedir, hostname } from 'node:os';
import { resolve } from 'node:path';
import { parseEnv } from 'node:util';
import { threadId } from 'node:worker_threads';
import { ConfigError } from '../errors.js';
import {
  checkCount,
  checkFlag,
  checkName,
  checkOptions,
  type Duration,
  durationMs,
  show,
  timeoutMs,
} from './arguments.js';
import { chooseProxies, type Proxy, proxySetting } from './forward-proxy.js';

const ENV_FILE = '.runstate/env';

const CLIENT_VARIABLE = /^RUNSTATE_(API_KEY|SPACE_ID|ENDPOINTS|BASE_URL|CA_FILE|DISCOVER_NODES)$/;

/** Receives the SDK's warnings, such as a failed attempt or a lost lease. */
export interface Logger {
  warn(message: string): unknown;
  /** Receives the reason why a worker stops. */
  info?(message: string): unknown;
}

/** A logger that also receives each job's final failure as an error. Any other gets a warning. */
export interface ErrorLogger extends Logger {
  error(failure: JobFailure): unknown;
}

/**
 * The final failure of a job. Its `cause` is what the handler threw, except after a timeout or a budget's refusal.
 *
 * It is one `Error`, because loggers disagree on whether a message precedes or follows its fields.
 */
export interface JobFailure extends Error {
  jobId: string;
  queue: string;
  /** The run that the handler worked in. */
  runId: string;
  /** The tags of that run. */
  tags: Readonly<Record<string, string>>;
  attempt: number;
}

/** Keeps the values that are too large for the cluster. The SDK retries a call that throws, and verifies what it reads. */
export interface PayloadStore {
  /** Creates or replaces an object, so that readers see all of it or nothing. `name` is `<sha256>.json`. */
  put(name: string, content: Uint8Array, options: { signal: AbortSignal }): Promise<unknown>;
  /** Returns the content of an object, or `undefined` or `null` if it does not exist. */
  get(name: string, options: { signal: AbortSignal }): Promise<Uint8Array | null | undefined>;
}

/** The options of a client. An omitted option comes from the environment or has its default. */
export interface RunstateOptions {
  /** Defaults to `RUNSTATE_API_KEY`, then to the local cluster in `./.runstate/env`. */
  apiKey?: string | undefined;
  /** Defaults to `RUNSTATE_SPACE_ID`, then to the local cluster in `./.runstate/env`. */
  spaceId?: string | undefined;
  /**
   * The URLs of all nodes, as an array or a comma-separated string. Without this or `baseUrl`, the client uses
   * `RUNSTATE_ENDPOINTS`, then `RUNSTATE_BASE_URL`, then `http://127.0.0.1:7070`.
   */
  endpoints?: string | readonly string[] | undefined;
  /** The URL of one node or a load balancer. Ignored if `endpoints` is set. */
  baseUrl?: string | undefined;
  /**
   * Whether to also use the other nodes of the cluster, at the URLs that they advertise, so that the client outlives the
   * replacement of its `endpoints`. Defaults to `RUNSTATE_DISCOVER_NODES`, then `false`.
   */
  discoverNodes?: boolean | undefined;
  /** The path of a PEM CA certificate to trust in addition to Node's. Defaults to `RUNSTATE_CA_FILE`. */
  caFile?: string | undefined;
  /**
   * The forward proxy for requests to the cluster: a URL such as `http://user:password@proxy:3128`, `env` to follow
   * `HTTP_PROXY`, `HTTPS_PROXY`, `ALL_PROXY` and `NO_PROXY`, or `none`. Defaults to `RUNSTATE_PROXY`, then `none`.
   */
  proxy?: string | undefined;
  /** The name of the run to join. Defaults to `RUNSTATE_RUN`, then `default`. */
  run?: string | undefined;
  /** The name of this worker. Defaults to `HOSTNAME-PID`. */
  worker?: string | undefined;
  /** An alias of `worker`. */
  holder?: string | undefined;
  /**
   * The timeout of one request including its retries. Defaults to 30 seconds, or `requestTimeoutMs` if longer. Work that
   * has `outageGrace` then waits until its grace ends.
   */
  timeout?: Duration | undefined;
  /**
   * The maximum timeout of one attempt. Defaults to 10,000. The first gets 2,500, and each retry twice as long. With
   * `retries: 0`, the only attempt gets all of it.
   */
  requestTimeoutMs?: number | undefined;
  /** The maximum number of retries of one request. By default, only `timeout` limits them. */
  retries?: number | undefined;
  /** How long the event loop may stay blocked before the client stops renewing leases. Defaults to 10 minutes. */
  maxBlocked?: Duration | undefined;
  /**
   * How long running jobs and `once` calls continue after their lease should have been renewed, while the cluster does not
   * respond. If only this process is cut off, another worker can run the same work meanwhile. At most 10 minutes.
   * Defaults to `RUNSTATE_OUTAGE_GRACE`, then to 5 minutes for an `agent` and to 0 for other work.
   */
  outageGrace?: Duration | undefined;
  /**
   * Where to keep values over 64 KiB: the path of a directory, or an object with `put` and `get`. Every process of the run
   * needs the same store. Defaults to `RUNSTATE_PAYLOAD_STORE` if that is a directory, then to no store.
   */
  payloadStore?: string | PayloadStore | undefined;
  /**
   * The name of this version of the program, such as its commit. A durable job that it cannot replay then waits for the
   * build that began it, instead of failing. Defaults to `RUNSTATE_BUILD`.
   */
  build?: string | undefined;
  /**
   * Whether workers take only the jobs that another build has declined. Defaults to `RUNSTATE_LEFTOVERS`, then `false`.
   * Needs `build`.
   */
  leftovers?: boolean | undefined;
  /** By default, messages go to stderr. */
  logger?: Logger | ErrorLogger | undefined;
}

/** The settings that requests need. They are plain data, because the renewal thread gets a copy. */
export interface TransportConfig {
  apiKey: string;
  endpoints: string[];
  /** The PEM text of the additional CA certificate. */
  ca: string | undefined;
  /** The forward proxy of each endpoint that has one. */
  proxies: Record<string, Proxy>;
  /** Present with `discoverNodes`. `proxy` is the setting from which the proxies of new URLs follow. */
  discovery?: { proxy: string };
  timeoutMs: number;
  attemptMs: number;
  retries: number;
}

/** The resolved and validated settings of a client. */
export interface Config {
  transport: TransportConfig;
  spaceId: string;
  run: string;
  holder: string;
  maxBlockedMs: number;
  /** `undefined` leaves each kind of work its default. */
  outageGraceMs: number | undefined;
  /** Whether the program has set `timeout`, which then also limits the requests of work that has grace. */
  hasTimeout: boolean;
  /** A string is the absolute path of a directory. */
  payloadStore: string | PayloadStore | undefined;
  build: string | undefined;
  leftovers: boolean;
}

/** How to reach a cluster. */
interface Access {
  apiKey: string;
  spaceId: string;
  endpoints: string[] | undefined;
  caFile: string | undefined;
  /** The value of `RUNSTATE_DISCOVER_NODES`. */
  discover: string | undefined;
}

const DEFAULT_ENDPOINT = 'http://127.0.0.1:7070';
const GRACE_MS_MAX = 600_000; // retries must end while the cluster remembers their idempotency keys
const GRACE_VARIABLE = 'RUNSTATE_OUTAGE_GRACE';
const CREDENTIAL = /^[!-~]+$/;
const OPTION_NAMES = [
  'apiKey',
  'spaceId',
  'endpoints',
  'baseUrl',
  'discoverNodes',
  'caFile',
  'proxy',
  'run',
  'worker',
  'holder',
  'timeout',
  'requestTimeoutMs',
  'retries',
  'maxBlocked',
  'outageGrace',
  'payloadStore',
  'build',
  'leftovers',
  'logger',
] as const;

/** Returns `options` with the defined properties of `changes`. */
export function mergeOptions(options: RunstateOptions, changes: RunstateOptions, what: string): RunstateOptions {
  if (typeof changes === 'string' || Array.isArray(changes)) {
    // The value is not shown, because it may be the API key.
    throw new ConfigError(`${what}: expected an object of options, such as { apiKey, spaceId, endpoints }`);
  }
  checkOptions(changes, OPTION_NAMES, what);
  if (changes.logger !== undefined && typeof changes.logger?.warn !== 'function') {
    throw new ConfigError(`logger: must be an object with a warn method, such as console, not ${show(changes.logger)}`);
  }
  const defined = Object.entries(changes).filter(([, value]) => value !== undefined);
  const replaced = {
    ...(changes.baseUrl !== undefined && { endpoints: undefined }),
    ...(changes.holder !== undefined && { worker: undefined }),
  };
  return { ...options, ...replaced, ...Object.fromEntries(defined) };
}

/** Resolves the settings without sending a request. Throws `ConfigError` if one is missing or invalid. */
export function resolveConfig(options: RunstateOptions): Config {
  const attemptMs = checkCount(options.requestTimeoutMs ?? 10_000, 'requestTimeoutMs');
  const totalMs = options.timeout === undefined ? Math.max(30_000, attemptMs) : durationMs(options.timeout, 'timeout');
  if (totalMs === 0) throw new ConfigError('timeout: must be more than 0 seconds');
  const { apiKey, spaceId, endpoints = [DEFAULT_ENDPOINT], caFile, discover } = readAccess(options);
  const build = options.build ?? environment('RUNSTATE_BUILD');
  const leftovers = checkFlag(
    options.leftovers ?? readFlag('RUNSTATE_LEFTOVERS', environment('RUNSTATE_LEFTOVERS')),
    'leftovers',
  );
  if (leftovers && build === undefined) {
    throw new ConfigError(
      'RUNSTATE_LEFTOVERS: needs RUNSTATE_BUILD, because a worker without a build fails the jobs that it cannot ' +
        'replay. If this code had no build before, choose any new name.',
    );
  }
  return {
    transport: {
      apiKey,
      endpoints,
      ca: readCa(caFile),
      proxies: chooseProxies(options.proxy, endpoints),
      ...(readDiscovery(options.discoverNodes, discover) && { discovery: { proxy: proxySetting(options.proxy) } }),
      timeoutMs: totalMs,
      attemptMs: Math.min(attemptMs, totalMs),
      retries: options.retries === undefined ? Infinity : checkCount(options.retries, 'retries', 0),
    },
    spaceId,
    run: checkName(options.run ?? environment('RUNSTATE_RUN') ?? 'default', 'run'),
    holder: checkName(options.worker ?? options.holder ?? defaultWorker(), 'worker'),
    maxBlockedMs: timeoutMs(options.maxBlocked, 600_000, 'maxBlocked'),
    outageGraceMs: outageGraceMs(options.outageGrace) ?? outageGraceMs(environment(GRACE_VARIABLE), GRACE_VARIABLE),
    hasTimeout: options.timeout !== undefined,
    payloadStore: readPayloadStore(options.payloadStore),
    build: build === undefined ? undefined : checkName(build, options.build === undefined ? 'RUNSTATE_BUILD' : 'build'),
    leftovers,
  };
}

/** Converts a grace period to milliseconds, if one is given. Throws `ConfigError`. */
export function outageGraceMs(given: Duration | undefined, name = 'outageGrace'): number | undefined {
  if (given === undefined) return undefined;
  const ms = durationMs(given, name);
  if (ms > GRACE_MS_MAX) throw new ConfigError(`${name}: must be at most 10 minutes, not ${show(given)}`);
  return ms;
}

/** Threads get distinct names, because `together` counts each name once. */
function defaultWorker(): string {
  return `${hostname()}-${process.pid}${threadId ? `-${threadId}` : ''}`.slice(-256);
}

function environment(name: string): string | undefined {
  return process.env[name]?.trim() || undefined;
}

/** A URL in the environment is no error, because it may be meant for Python's workers. */
function readPayloadStore(given: RunstateOptions['payloadStore']): Config['payloadStore'] {
  if (given === undefined) return directoryOf(environment('RUNSTATE_PAYLOAD_STORE'));
  const store = typeof given === 'string' ? directoryOf(given) : given;
  if (typeof store === 'string' || (typeof store?.put === 'function' && typeof store.get === 'function')) return store;
  // The value is not shown, because it may have credentials.
  throw new ConfigError(
    'payloadStore: must be the path of a directory, or an object with the methods put and get. For a bucket, see ' +
      '"Large values" in the manual.',
  );
}

/** Returns an absolute path, so that a later `chdir` does not move the store. It reads `file://` and `~` as Python does. */
function directoryOf(text = ''): string | undefined {
  const path = text.replace(/^file:\/\//, '');
  return path.trim() === '' || path.includes('://') ? undefined : resolve(path.replace(/^~(?=\/|$)/, homedir));
}

function readDiscovery(given: unknown, text: string | undefined): boolean {
  if (typeof given === 'boolean') return given;
  if (given !== undefined) throw new ConfigError(`discoverNodes: must be true or false, not ${show(given)}`);
  return readFlag('RUNSTATE_DISCOVER_NODES', text);
}

function readFlag(name: string, text = '0'): boolean {
  if (/^(1|true|0|false)$/i.test(text)) return /^(1|true)$/i.test(text);
  throw new ConfigError(`${name}: must be 1, true, 0 or false, not ${show(text)}`);
}

/** Without an API key or space, this uses the local cluster, provided that all other settings agree with it. */
function readAccess(options: RunstateOptions): Access {
  const apiKey = readCredential(options.apiKey, 'apiKey', 'RUNSTATE_API_KEY');
  const spaceId = readCredential(options.spaceId, 'spaceId', 'RUNSTATE_SPACE_ID');
  const endpoints = readEndpoints({
    endpoints: options.endpoints,
    baseUrl: options.baseUrl,
    RUNSTATE_ENDPOINTS: environment('RUNSTATE_ENDPOINTS'),
    RUNSTATE_BASE_URL: environment('RUNSTATE_BASE_URL'),
  });
  const caFile = options.caFile || environment('RUNSTATE_CA_FILE');
  const discover = environment('RUNSTATE_DISCOVER_NODES');
  if (apiKey !== undefined && spaceId !== undefined) return { apiKey, spaceId, endpoints, caFile, discover };

  const [option, variable] = apiKey === undefined ? ['apiKey', 'RUNSTATE_API_KEY'] : ['spaceId', 'RUNSTATE_SPACE_ID'];
  const missing = `${option} is not configured: pass it or set ${variable}.`;
  const local = readLocalCluster(missing);
  const foreign = endpoints?.find((url) => !(local.endpoints ?? [DEFAULT_ENDPOINT]).includes(url));
  const differs = [
    foreign && `endpoint ${foreign}`,
    apiKey && apiKey !== local.apiKey && 'API key',
    spaceId && spaceId !== local.spaceId && `space ${spaceId}`,
  ].find(Boolean);
  if (differs) {
    throw new ConfigError(
      `${missing} ${ENV_FILE} was ignored, because the configured ${differs} is not in it. ` +
        'To use the local cluster, remove that setting.',
    );
  }
  return {
    ...local,
    endpoints: endpoints ?? local.endpoints,
    caFile: caFile ?? local.caFile,
    discover: discover ?? local.discover,
  };
}

/** `missing` is the start of the error message. */
function readLocalCluster(missing: string): Access {
  const file = readEnvFile();
  if (file === undefined) {
    throw new ConfigError(
      `${missing} For a local cluster, run \`runstate up\` in this directory, which creates ${ENV_FILE}. ` +
        'If it runs in another directory, export the variables that it prints.',
    );
  }
  const credential = (name: string): string => {
    if (CREDENTIAL.test(file[name] ?? '')) return file[name]!;
    throw new ConfigError(`${missing} ${ENV_FILE} has no valid ${name}; restart \`runstate up\` to rewrite it.`);
  };
  return {
    apiKey: credential('RUNSTATE_API_KEY'),
    spaceId: credential('RUNSTATE_SPACE_ID'),
    endpoints: readEndpoints({
      [`RUNSTATE_ENDPOINTS in ${ENV_FILE}`]: file.RUNSTATE_ENDPOINTS,
      [`RUNSTATE_BASE_URL in ${ENV_FILE}`]: file.RUNSTATE_BASE_URL,
    }),
    caFile: file.RUNSTATE_CA_FILE,
    discover: file.RUNSTATE_DISCOVER_NODES,
  };
}

/** Returns an option or its environment variable, without the surrounding whitespace that files often add. */
function readCredential(given: string | undefined, option: string, variable: string): string | undefined {
  const value = String(given ?? '').trim() || environment(variable);
  if (value === undefined || CREDENTIAL.test(value)) return value;
  throw new ConfigError(`${option}: must contain only printable ASCII, without spaces`);
}

/** Returns the URLs in the first source that is set. */
function readEndpoints(sources: Record<string, RunstateOptions['endpoints']>): string[] | undefined {
  const [source, given] = Object.entries(sources).find(([, value]) => value !== undefined) ?? [];
  if (given === undefined) return undefined;
  const texts = String(given)
    .split(',')
    .map((text) => text.trim())
    .filter(Boolean);
  if (texts.length === 0)
    throw new ConfigError(`${source}: must contain at least one URL, such as ${DEFAULT_ENDPOINT}`);
  for (const text of texts) {
    if (!/^https?:\/\/[^\s?#]+$/i.test(text) || !URL.canParse(text)) {
      throw new ConfigError(`${source}: ${show(text)} is not a valid node URL; use a URL such as ${DEFAULT_ENDPOINT}`);
    }
  }
  return [...new Set(texts.map((text) => text.replace(/\/+$/, '')))];
}

function readCa(path: string | undefined): string | undefined {
  if (path === undefined) return undefined;
  try {
    const pem = readFileSync(path, 'utf8');
    if (pem.includes('\0')) throw new Error('it is binary or UTF-16, but must be UTF-8 text');
    new X509Certificate(pem); // TLS would ignore a file without a certificate
    return pem;
  } catch (error) {
    throw new ConfigError(
      `failed to load the CA certificate ${path}: ${(error as Error).message}; ` +
        'set caFile or RUNSTATE_CA_FILE to a PEM file',
    );
  }
}

/**
 * Reads `./.runstate/env`, in which `runstate up` records how to reach its local cluster.
 *
 * The file also holds the operator key. Only the client's variables are returned, and none enters the environment.
 * Returns `undefined` if there is no file, and throws `ConfigError` if it is unreadable.
 */
function readEnvFile(): Record<string, string | undefined> | undefined {
  let text: string;
  try {
    text = new TextDecoder('utf-8', { fatal: true }).decode(readFileSync(ENV_FILE));
  } catch (error) {
    const { code, message } = error as NodeJS.ErrnoException;
    if (code === 'ENOENT' || code === 'ENOTDIR') return undefined;
    if (code === 'ERR_ENCODING_INVALID_ENCODED_DATA') {
      throw new ConfigError(`failed to read ${ENV_FILE}: it is not UTF-8 text. Save it as UTF-8.`);
    }
    throw new ConfigError(
      `failed to read ${ENV_FILE}: ${message}. Fix the file, or export the variables that \`runstate up\` prints.`,
    );
  }
  const variables = Object.entries(parseEnv(text));
  return Object.fromEntries(variables.filter(([name, value]) => CLIENT_VARIABLE.test(name) && value !== ''));
}
