/** The state that one client's handles and verbs share: settings, identity, connections and leases. */

import { AsyncLocalStorage } from 'node:async_hooks';
import { randomBytes } from 'node:crypto';
import {
  type Config,
  type JobFailure,
  mergeOptions,
  resolveConfig,
  type RunstateOptions,
} from '../../config/config.js';
import { UnavailableError } from '../../errors.js';
import { Leases } from '../leases/leases.js';
import { Background } from '../runtime/background.js';
import { attach, isChecking } from '../runtime/call-state.js';
import { debug, describeError, errorRecord, errorReport, printable } from '../runtime/log.js';
import { SingleFlightCache } from '../runtime/single-flight.js';
import { OutageClock, Transport } from '../transport/transport.js';

/** The lowest feature level of a cluster to which a client writes. */
const FEATURE_LEVEL = 9;

/** Everything that depends on the settings. `configure` replaces it. */
export interface Connection {
  readonly config: Config;
  readonly transport: Transport;
  readonly leases: Leases;
  /** Facts about the cluster that rarely change, such as the ID that belongs to a name. */
  readonly cache: SingleFlightCache;
  /** In an offline replay, the values of the payload store that its file has, by their hashes. */
  exportedPayloads?: Record<string, unknown> | undefined;
}

/** In an offline replay, every client uses this connection, so none can reach a cluster. Detached work keeps it too. */
export const standIn = new AsyncLocalStorage<Connection>();

export class Session {
  /** Distinguishes clients that have the same worker name. */
  readonly id = randomBytes(8).toString('hex');
  readonly background = new Background();
  /** It outlasts `configure`, so that its time never decreases. */
  readonly outages = new OutageClock();
  #options: RunstateOptions;
  #current: Connection | undefined;
  readonly #connections: Connection[] = []; // also those from before `configure`, which may still have leases
  readonly #warned = new Set<string>();
  #closed = false;

  constructor(options: RunstateOptions) {
    this.#options = mergeOptions({}, options, 'Runstate');
  }

  /** The settings are resolved on first use. Throws `ConfigError` if one is missing or invalid. */
  get connection(): Connection {
    const replacement = standIn.getStore();
    if (replacement !== undefined) return replacement;
    if (this.#current === undefined) {
      if (this.#closed) throw new UnavailableError('failed to send the request: the client is closed; create another');
      const config = resolveConfig(this.#options);
      const warn = (message: string): void => this.warn(message);
      const transport = new Transport(config.transport, warn, this.outages, FEATURE_LEVEL);
      this.#current = {
        config,
        transport,
        leases: new Leases(config, transport, warn, this.background),
        cache: new SingleFlightCache(),
      };
      this.#connections.push(this.#current);
    }
    return this.#current;
  }

  /** The options that were set in code. */
  get options(): RunstateOptions {
    return this.#options;
  }

  configure(options: RunstateOptions): void {
    this.#options = mergeOptions(this.#options, options, 'configure');
    this.#current = undefined;
  }

  /** Logs a line, which is escaped because it can quote a model or a user. An `errorReport` can follow it. */
  warn(message: string, report = ''): void {
    if (isChecking()) return; // what a replay check sees does not happen
    this.#log(() => (this.#options.logger ?? console).warn(`runstate: ${printable(message)}${report}`));
  }

  /** Logs a job's final failure. A `brief` one has no stack. */
  error(summary: string, cause: unknown, fields: Omit<JobFailure, keyof Error>, brief: boolean): void {
    const { logger } = this.#options;
    const report = (): string => (brief ? printable(describeError(cause)) : errorReport(cause));
    if (logger === undefined)
      return void this.#log(() => console.error(`runstate: ${printable(summary)}: ${report()}`));
    const message = printable(`runstate: ${summary}: ${describeError(cause)}`);
    const failure = Object.assign(errorRecord('JobFailure', message, brief ? undefined : cause), fields);
    // An `error` method that takes only strings may throw.
    if (!('error' in logger && this.#log(() => logger.error(failure)))) this.warn(`${summary}: `, report());
  }

  /** Logs a routine event. Without a logger, it goes to stderr unless the program `requested` the event itself. */
  info(message: string, requested: boolean): void {
    const { logger } = this.#options;
    if (logger !== undefined) this.#log(() => logger.info?.(`runstate: ${printable(message)}`));
    else if (!requested) this.warn(message);
  }

  /** Returns whether `write` succeeded. */
  #log(write: () => unknown): boolean {
    try {
      attach(write);
      return true;
    } catch (error) {
      debug('the logger failed: %s', error); // it must not interrupt a release or a charge
      return false;
    }
  }

  warnOnce(message: string, topic = message): void {
    if (this.#warned.has(topic) || isChecking()) return;
    this.#warned.add(topic);
    this.warn(message);
  }

  /** Waits for background releases, reports the remaining leases as lost and closes the connections. */
  async close(): Promise<void> {
    await this.background.drain();
    this.#closed = true;
    for (const { leases, transport } of this.#connections) {
      leases.close();
      transport.close();
    }
  }
}
