/**
 * The run in which a client's verbs operate. The client joins or creates it on first use.
 *
 * Once a client has seen its run end, later calls throw `StoppedError`. Otherwise a stopped worker would silently
 * continue in the next run of the same name. While calls are in progress, the client polls the run.
 */

import { checkName, checkOptions } from '../arguments.js';
import { type Duration, durationMs } from '../durations.js';
import { ConflictError, StoppedError } from '../errors.js';
import { isMissingRun, purgeRun } from '../operations/purges.js';
import { sleep } from '../runtime/clock.js';
import { detach } from '../runtime/detached.js';
import { debug } from '../runtime/log.js';
import { LinkedController } from '../runtime/signals.js';
import { SingleFlightCache } from '../runtime/single-flight.js';
import type { Space } from '../session/space.js';
import type { RunInfo } from './context.js';

const POLL_INTERVAL_MS = 5000;

export interface RunOptions {
  /** How long after its creation the run ends. It has no effect on a run that already exists. */
  deadline?: Duration | undefined;
}

/** What a client knows about the run that it has joined. */
interface Joined {
  readonly joining: SingleFlightCache;
  readonly ended: LinkedController;
  info?: RunInfo;
  endRequested?: true;
}

function stoppedError(why: string, cause?: unknown): StoppedError {
  return new StoppedError(`the run has ended: ${why}; use runstate.run(name) to start or join another`, { cause });
}

export class Run {
  readonly #name: string | undefined;
  readonly #deadlineMs: number | undefined;
  readonly #parent: Run | undefined;
  readonly #bySettings = new Map<string, Joined>();
  #activeCalls = 0;
  #polling = false;

  /** Without `name`, this is the configured run. With `parent`, it is a new child, and `name` is only a label. */
  constructor(
    readonly space: Space,
    name?: string,
    options: RunOptions = {},
    parent?: Run,
  ) {
    const { deadline } = checkOptions(options, ['deadline'], 'run');
    this.#name = name === undefined ? undefined : checkName(name, 'run');
    this.#deadlineMs = deadline === undefined ? undefined : durationMs(deadline, 'deadline');
    this.#parent = parent;
  }

  /** Aborts with a `StoppedError` when the client sees the run end. */
  get signal(): AbortSignal {
    return this.#joined.ended.signal;
  }

  /** Whether this client has asked to end the run or an ancestor. A long poll can see the end before that call returns. */
  get endRequested(): boolean {
    return this.#joined.endRequested ?? this.#parent?.endRequested ?? false;
  }

  markStopped(why: string, cause?: unknown): void {
    this.#joined.ended.abort(stoppedError(why, cause));
  }

  /** Joins or creates the run on first use, and returns its identity. Throws `StoppedError` if it has ended. */
  async join(signal?: AbortSignal): Promise<RunInfo> {
    const joined = this.#joined;
    joined.ended.signal.throwIfAborted();
    return joined.joining.get([], async () => (joined.info = await this.#join()), signal);
  }

  /** Like `join`, but also returns the identity of a joined run that has ended. */
  async info(signal?: AbortSignal): Promise<RunInfo> {
    return this.#joined.info ?? this.join(signal);
  }

  /** Ends the run, unless the client has already seen it end. */
  async end(how: 'cancel' | 'complete'): Promise<void> {
    const [space, { ended }] = [this.space.pin(), this.#joined];
    if (ended.signal.aborted) return;
    this.#joined.endRequested = true;
    try {
      await space.call(`POST /scopes/{scopeId}/${how}`, { params: { scopeId: (await this.join()).id } });
    } catch (error) {
      if (!this.noteIfPurged(error)) throw error;
    }
    ended.abort(stoppedError(`this client ${how === 'cancel' ? 'stopped' : 'finished'} it`));
  }

  /** Purges the ended run that this client has joined. */
  async purge(): Promise<void> {
    const { info, ended } = this.#joined;
    if (info === undefined) {
      // Joining now would create a run.
      throw new ConflictError(
        'failed to purge the run: this client has not used it; purge it by ID with `scope(id).purge()`, or purge all ' +
          'ended runs with `scopes.purge()`',
      );
    }
    await purgeRun(this.space.pin(), info.id);
    ended.abort(stoppedError('this client purged it'));
  }

  /** Returns whether the error says that the joined run no longer exists. If so, records that it has ended. */
  noteIfPurged(error: unknown): boolean {
    const { info } = this.#joined;
    if (info === undefined || !isMissingRun(error, info.id)) return false;
    this.markStopped('it has been purged', error);
    return true;
  }

  /** Polls for the end of the run while `task` is in progress. */
  async monitor<T>(task: () => Promise<T>): Promise<T> {
    this.#activeCalls++;
    if (!this.#polling) void detach(() => this.#poll());
    try {
      return await task();
    } catch (error) {
      // The error may concern another run that the work used, so check with the cluster.
      if (error instanceof StoppedError) void detach(() => this.#refresh());
      else if (this.noteIfPurged(error)) this.signal.throwIfAborted();
      throw error;
    } finally {
      this.#activeCalls--;
    }
  }

  /** The state for the current settings. `configure` can change the cluster, the space and the run's name. */
  get #joined(): Joined {
    const settings = JSON.stringify([this.space.connection.config.transport.endpoints, this.space.id, this.#rootName]);
    let joined = this.#bySettings.get(settings);
    if (joined === undefined) {
      this.#bySettings.set(settings, (joined = { joining: new SingleFlightCache(), ended: new LinkedController() }));
    }
    return joined;
  }

  /** The name of this run, or of the ancestor that is joined by name. */
  get #rootName(): string {
    return this.#parent === undefined ? (this.#name ?? this.space.connection.config.run) : this.#parent.#rootName;
  }

  async #join(): Promise<RunInfo> {
    // The settings are read before the first `await`, because the result is stored under them.
    const [space, rootName] = [this.space.pin(), this.#rootName];
    const parentId = (await this.#parent?.join())?.id;
    const deadline = this.#deadlineMs === undefined ? undefined : await space.timestampAfter(this.#deadlineMs);
    const { id, name } = await (parentId === undefined
      ? space.call('PUT /runs/{name}', { params: { name: rootName }, body: { deadline } })
      : space.call('POST /scopes', { body: { name: this.#name, parentId, deadline } }));
    return { id, name: name ?? '' };
  }

  async #poll(): Promise<void> {
    this.#polling = true;
    for (await sleep(POLL_INTERVAL_MS); this.#activeCalls > 0; await sleep(POLL_INTERVAL_MS)) await this.#refresh();
    this.#polling = false;
  }

  async #refresh(): Promise<void> {
    try {
      const joined = this.#joined;
      if (joined.info === undefined || joined.ended.signal.aborted) return;
      const { effective } = await this.space.call('GET /scopes/{scopeId}', { params: { scopeId: joined.info.id } });
      if (effective !== 'ACTIVE') joined.ended.abort(stoppedError(`it is ${effective.toLowerCase()}`));
    } catch (error) {
      if (!this.noteIfPurged(error)) debug("failed to read the run's state: %s", error);
    }
  }
}
