/** Starts the one renewer that all clients share, and exchanges messages with it. It never keeps the process alive. */

import { once } from 'node:events';
import { MessageChannel, type MessagePort, receiveMessageOnPort, Worker } from 'node:worker_threads';
import type { Config } from '../../config/config.js';
import { LeaseLostError, type RunstateError } from '../../errors.js';
import { isDetached, outsideCalls } from '../runtime/call-state.js';
import { now } from '../runtime/clock.js';
import { describeError } from '../runtime/log.js';
import { MemberExchange } from '../transport/endpoints.js';
import { type Command, type RenewerData, type Report, type TrackedTerms, unpackError } from './messages.js';
import { Renewer } from './renewer.js';
import { Heartbeat, type SharedLease, SharedTrigger } from './shared-state.js';
import { THREAD_SOURCE } from './thread-source.js';
import type { WatchdogTerms } from './watchdog.js';

type OnError = (error: RunstateError | undefined) => void;

/** What this thread knows about a client in the renewer. */
interface Client {
  id: number;
  members: MemberExchange;
  /** Explains why its renewals fail, if a node was removed or may have been. */
  removal?: string | undefined;
}

const CLOCK_READINGS = 3; // a reading that is delayed on its way would leave the thread's clock behind

let starting: Promise<RenewalThread> | undefined;

/** Returns the renewer once it is ready. Where a thread cannot start, it warns and runs on this event loop. */
export function renewalThread(warn: (message: string) => void): Promise<RenewalThread> {
  return (starting ??= outsideCalls(() => startWorker().catch((error: unknown) => renewHere(error, warn))));
}

function renewHere(error: unknown, warn: (message: string) => void): RenewalThread {
  warn(
    `failed to start the lease renewal thread (${describeError(error)}). ` +
      'Leases are renewed on the event loop instead, so code that blocks it can lose them.',
  );
  const thread = new RenewalThread();
  new Renewer(thread.data);
  thread.data.port.unref();
  return thread;
}

async function startWorker(): Promise<RenewalThread> {
  const thread = new RenewalThread();
  // The program's own flags, such as --import or --input-type, must not apply to the thread.
  const env = { ...process.env, NODE_OPTIONS: '' };
  const options = { eval: true, execArgv: [], env, workerData: thread.data, transferList: [thread.data.port] };
  const worker = new Worker(THREAD_SOURCE, { ...options, name: 'runstate lease renewal' });
  await once(worker, 'message');
  for (let sent = 0; sent < CLOCK_READINGS; sent++) {
    worker.postMessage(now());
    await once(worker, 'message');
  }
  worker.on('error', (error) => {
    starting = undefined;
    thread.fail(new LeaseLostError(`the lease renewal thread failed: ${describeError(error)}`));
  });
  worker.unref();
  return thread;
}

export class RenewalThread {
  readonly data: RenewerData;
  readonly #port: MessagePort;
  readonly #heartbeat = new Heartbeat();
  readonly #clients = new Map<string, Client>();
  readonly #leases = new Map<number, (error: RunstateError) => void>();
  readonly #calls = new Map<number, OnError>();
  #lastId = 0;
  #awaitedCalls = 0;
  #beating: NodeJS.Timeout | undefined;

  constructor() {
    const { port1, port2 } = new MessageChannel();
    this.data = { port: port2, heartbeat: this.#heartbeat.cells };
    this.#port = port1.on('message', (report: Report) => this.#receive(report));
    this.#port.unref();
  }

  /** How long this event loop has been blocked. */
  get blockedMs(): number {
    return this.#heartbeat.blockedMs;
  }

  /** Hands a lease to the renewer, and returns its ID. */
  track(config: Config, terms: TrackedTerms, shared: SharedLease, onLost: (error: RunstateError) => void): number {
    const id = this.#add(onLost);
    this.#send({ type: 'track', id, clientId: this.client(config).id, terms, cells: shared.cells });
    return id;
  }

  /** Starts a watchdog. Returns a function that disarms it, which returns false if the watchdog has fired. */
  watchdog(config: Config, terms: WatchdogTerms): () => boolean {
    const [id, trigger] = [this.#add(() => {}), new SharedTrigger()];
    this.#send({ type: 'watchdog', id, clientId: this.client(config).id, terms, cells: trigger.cells });
    return () => {
      this.end(id);
      return trigger.disarm();
    };
  }

  setAutomatic(id: number, automatic: boolean): void {
    this.#send({ type: 'automatic', id, automatic });
  }

  /** Renews a lease now. Resolves with the error, if there is one. */
  async renew(id: number, seconds: number | undefined): Promise<RunstateError | undefined> {
    const [callId, awaited] = [++this.#lastId, !isDetached()];
    if (awaited && this.#awaitedCalls++ === 0) this.#port.ref();
    this.#send({ type: 'renew', id, callId, seconds });
    const error = await new Promise<RunstateError | undefined>((resolve) => this.#calls.set(callId, resolve));
    this.#calls.delete(callId);
    if (awaited && --this.#awaitedCalls === 0) this.#port.unref();
    return error;
  }

  end(id: number): void {
    if (this.#leases.delete(id)) this.#send({ type: 'end', id });
  }

  /** Processes the reports that have arrived, without waiting for the event loop. */
  poll(): void {
    for (let next; (next = receiveMessageOnPort(this.#port));) this.#receive(next.message as Report);
  }

  /** Reports all leases as lost. */
  fail(error: RunstateError): void {
    [...this.#leases.values(), ...this.#calls.values()].forEach((callback) => callback(error));
    this.#leases.clear();
  }

  /** Clients with equal settings share connections, so short-lived clients leave nothing behind in the renewer. */
  client({ transport: config, maxBlockedMs }: Config): Client {
    const name = JSON.stringify([config, maxBlockedMs]);
    return this.#clients.getOrInsertComputed(name, () => {
      const clientId = ++this.#lastId;
      const members = new MemberExchange((list) => this.#send({ type: 'members', clientId, list }));
      this.#send({ type: 'connect', clientId, config, maxBlockedMs });
      return { id: clientId, members };
    });
  }

  /** Returns a new ID, and keeps the heartbeat going until it has ended. */
  #add(onLost: (error: RunstateError) => void): number {
    const id = ++this.#lastId;
    this.#leases.set(id, onLost);
    this.#heartbeat.beat();
    this.#beating ??= outsideCalls(() => setInterval(this.#beat.bind(this), Heartbeat.INTERVAL_MS).unref());
    return id;
  }

  #beat(): void {
    this.#heartbeat.beat();
    if (this.#leases.size > 0) return;
    clearInterval(this.#beating);
    this.#beating = undefined;
  }

  #send(command: Command): void {
    this.#port.postMessage(command);
  }

  #receive(report: Report): void {
    if (report.type === 'renewed') return this.#calls.get(report.callId)?.(report.error && unpackError(report.error));
    if (report.type !== 'lost') {
      const client = [...this.#clients.values()].find(({ id }) => id === report.clientId)!;
      if (report.type === 'members') client.members.accept(report.list);
      else client.removal = report.explanation;
      return;
    }
    const onLost = this.#leases.get(report.id);
    this.#leases.delete(report.id);
    onLost?.(unpackError(report.error));
  }
}
