/**
 * The run in which a client's verbs operate. The client joins or creates it on first use.
 *
 * Once a client has seen its run end, later calls throw `StoppedError`. Otherwise a stopped worker would silently
 * continue in the next run of the same name. While calls are in progress, the client polls the run.
 *
 * `use` sets the current run for the verbs of every client that is not bound to a run.
 */

import { randomUUID } from 'node:crypto';
import { isDeepStrictEqual } from 'node:util';
import { hashArguments } from '../core/identity/keys.js';
import { callStorage, detach, isChecking, outsideCalls } from '../core/runtime/call-state.js';
import { sleep, timings } from '../core/runtime/clock.js';
import { debug } from '../core/runtime/log.js';
import { LinkedController } from '../core/runtime/signals.js';
import { SingleFlightCache } from '../core/runtime/single-flight.js';
import { isSameSpace, type Space } from '../core/session/space.js';
import type { Wire } from '../core/transport/routes.js';
import { pollerOf } from '../core/work/cancellations.js';
import { contexts, type RunInfo } from '../core/work/context.js';
import { callingJob, currentJob } from '../core/work/job-context.js';
import { FORK_MARK } from '../durable/history/facts.js';
import { ConfigError, ConflictError, StoppedError } from '../errors.js';
import { isMissingRun, type PurgeOptions, purgeRun } from './purges.js';
import { isStable, openRun, type Origin } from './run-origins.js';

const WATCH_AFTER_SHARE = 0.2; // of the interval between reads; the run is joined by then, and most calls have ended
/** Begins the key that a durable job gives to a child without one. */
export const GENERATED_KEY = 'runstate:';
/** The run of the innermost `use`. */
export const usedRun = callStorage<Run>();

/** Returns the run of a call that begins now. Its requests still go through the client of `home`. */
export function currentRun(home: Run): Run {
  if (!followsUse(home)) return home;
  const used = usedRun.getStore()!;
  if (used.space === home.space) return used;
  if (isSameSpace(used.space, home.space)) return used.through(home.space);
  const where = ({ id, connection }: Space): string => `space ${id} at ${connection.config.transport.endpoints.join()}`;
  throw new ConfigError(
    `the current run is in ${where(used.space)}, but this client uses ${where(home.space)}; ` +
      'pass a run of this client to use(), or bind the call to a run with client.run(name)',
  );
}

/** Returns whether `use` selects the run for a client whose own run is `home`. */
export function followsUse(home: Run): boolean {
  return home.isConfigured && usedRun.getStore() !== undefined;
}

/** Returns whether the caller is in a job or under `use`. */
export function hasJobOrRun(): boolean {
  return currentJob() !== undefined || usedRun.getStore() !== undefined;
}

/** Starts a worker, whose handlers must not inherit the context of the call that starts it. */
export function outsideUse<T>(task: () => T): T {
  return usedRun.getStore() === undefined ? task() : outsideCalls(task);
}

/** What a client knows about the run that it has joined. */
interface Joined {
  readonly joining: SingleFlightCache;
  readonly ended: LinkedController;
  info?: RunInfo;
  endRequested?: true;
}

export class Run {
  readonly #transientId: string | undefined;
  readonly #origin: Origin;
  readonly #parent: Run | undefined;
  /** A job can start a request with a cap of its own only through `run(name)`, which ignores the job's run. */
  readonly #isFromName: boolean;
  readonly #bySettings = new Map<string, Joined>();
  /** The object that has the state. It is another one only for the result of `through`. */
  #owner: Run = this;
  /** The `path` of a run that an admission has described. */
  #admittedPath: (string | null)[] | undefined;
  #activeCalls = 0;
  #polling = false;

  constructor(
    readonly space: Space,
    origin: Origin = { kind: 'name' },
    parent?: Run,
  ) {
    const used = usedRun.getStore();
    this.#isFromName =
      parent === undefined
        ? origin.kind === 'name' && origin.name !== undefined
        : parent.#owner.#isFromName && (used === undefined || used.#owner !== parent.#owner);
    const isKeyed = origin.kind === 'child' && origin.key !== undefined;
    this.#origin = isKeyed && !this.#isFromName && callingJob(space) ? { ...origin, sharesCap: true } : origin;
    this.#parent = parent;
    this.#transientId = transientIdOf(origin, parent);
  }

  /** Identifies a run that the same code would create anew: a child without a key, or a descendant of one. */
  get transientId(): string | undefined {
    return this.#owner.#transientId;
  }

  /** What identifies it in a history, without a request. Unlike its ID, that survives an import. */
  get path(): (string | null)[] {
    const origin = this.#origin;
    if (origin.kind === 'child') return [...this.#parent!.path, splitForkMark(origin.key ?? this.transientId!).key];
    if (origin.kind === 'id') return this.#owner.#admittedPath ?? [origin.id, null];
    return [origin.name ?? this.#owner.#rootName!, null];
  }

  /** Its `path`, with a name and tags in place of each generated key. A replay can swap the runs of one kind. */
  get kind(): unknown[] {
    const origin = this.#origin;
    if (origin.kind !== 'child') return this.path;
    const isGenerated = origin.key?.startsWith(GENERATED_KEY);
    return [...this.#parent!.kind, isGenerated ? [origin.name ?? null, origin.tags ?? null] : this.path.at(-1)];
  }

  /** Returns the run of the same `kind` that has a path. */
  at(path: readonly (string | null)[]): Run {
    const origin = this.#origin;
    if (origin.kind !== 'child' || isDeepStrictEqual(this.path, path)) return this;
    const { mark } = splitForkMark(origin.key ?? '');
    return new Run(this.space, { ...origin, key: path.at(-1)! + mark }, this.#parent!.at(path.slice(0, -1)));
  }

  /** Whether this is the run that a client's settings name. Only such a client follows `use`. */
  get isConfigured(): boolean {
    return this.#origin.kind === 'name' && this.#origin.name === undefined;
  }

  /** The ID, if the run has been joined. */
  get knownId(): string | undefined {
    return this.#joined.info?.id;
  }

  /** Aborts with a `StoppedError` when the client sees the run end. */
  get signal(): AbortSignal {
    return this.#joined.ended.signal;
  }

  /** Whether this client has asked to end the run or an ancestor. A long poll can see the end before that call returns. */
  get endRequested(): boolean {
    return this.#joined.endRequested ?? this.#parent?.endRequested ?? false;
  }

  /** Returns this run for another client of the same space. */
  through(space: Space): Run {
    const run = new Run(space, this.#origin, this.#parent);
    run.#owner = this.#owner;
    return run;
  }

  /** Returns the run that an admission has described, without a request. */
  static admitted(space: Space, described: Parameters<typeof runInfo>[0]): Run {
    const run = new Run(space, { kind: 'id', id: described.id });
    run.#joined.info = runInfo(described);
    run.#admittedPath = [described.name ?? '', described.key ?? null];
    return run;
  }

  markStopped(why: string, cause?: unknown): void {
    this.#stop(this.#joined, why, cause);
  }

  /** Joins or creates the run on first use, and returns its identity. Throws `StoppedError` if it has ended. */
  async join(signal?: AbortSignal): Promise<RunInfo> {
    const { ended } = this.#joined;
    ended.signal.throwIfAborted();
    signal?.throwIfAborted();
    const info = await this.info(signal);
    ended.signal.throwIfAborted();
    return info;
  }

  /** Like `join`, but also returns the identity of a run that has ended. */
  async info(signal?: AbortSignal): Promise<RunInfo> {
    const joined = this.#joined;
    if (joined.info !== undefined) return joined.info;
    joined.ended.signal.throwIfAborted();
    return this.space.outlastOutage(() => joined.joining.get([], () => this.#owner.#open(joined), signal), signal);
  }

  /** Like `info` for a run that was opened by its key or ID, which a repeated request may ask about. Otherwise `join`. */
  identify(signal?: AbortSignal): Promise<RunInfo> {
    return isStable(this.#origin) ? this.info(signal) : this.join(signal);
  }

  /** Returns whether this is the run with that ID, without creating it. `read` fetches a run by its ID. */
  async hasId(id: string, read: (id: string) => Promise<Wire<'ScopeView'>>, signal?: AbortSignal): Promise<boolean> {
    const origin = this.#origin;
    if (origin.kind === 'id') return id === origin.id;
    if (this.knownId !== undefined) return id === this.knownId;
    const { name, parentId, effective, key, tags } = await read(id);
    if (origin.kind === 'name') {
      const hasName = name === (origin.name ?? this.#owner.#rootName);
      // Only joining tells the run of this name from one of `scopes.create` that has it as a label.
      return parentId === null && effective === 'ACTIVE' && hasName && (await this.info(signal)).id === id;
    }
    const hasKey = key !== undefined && key === origin.key;
    const hasTags = Object.entries(origin.tags ?? {}).every(([tag, value]) => tags?.[tag] === value);
    return hasKey && hasTags && this.#parent!.hasId(parentId!, read, signal);
  }

  /** Ends the run, unless the client has already seen it end. A handler finishes its own when its attempt ends. */
  async end(how: 'cancel' | 'complete'): Promise<void> {
    const space = this.space.pin();
    const joined = this.#joined;
    if (joined.ended.signal.aborted || isChecking()) return;
    const job = callingJob(space);
    try {
      const { id: scopeId } = await this.info();
      await job?.refuseToEndOthers(scopeId, how === 'cancel' ? 'stop' : 'finish');
      joined.endRequested = true;
      const deferred = how === 'complete' && job?.defersFinish(scopeId);
      if (deferred || (how === 'complete' && scopeId === usedRun.getStore()?.knownId)) {
        for (let each = contexts.getStore(); each; each = each.outer) each.call.finishedRun ||= !each.call.cancelled;
      }
      if (!deferred) await space.call(`POST /scopes/{scopeId}/${how}`, { params: { scopeId } });
    } catch (error) {
      if (!this.noteIfPurged(error)) throw error;
    }
    this.#stop(joined, `this client ${how === 'cancel' ? 'stopped' : 'finished'} it`);
  }

  /** Purges the ended run that this client has joined, or that it has the ID of. */
  async purge(options: PurgeOptions): Promise<void> {
    const joined = this.#joined;
    const id = this.#origin.kind === 'id' ? this.#origin.id : joined.info?.id;
    if (id === undefined) {
      // Joining now would create a run.
      throw new ConflictError(
        'failed to purge the run: this client has not used it; purge it by ID with `scope(id).purge()`, or purge all ' +
          'ended runs with `scopes.purge()`',
      );
    }
    await purgeRun(this.space.pin(), id, options);
    this.#stop(joined, 'this client purged it');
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
    const owner = this.#owner;
    owner.#activeCalls++;
    if (!owner.#polling) Run.#startPolling(owner);
    try {
      return await task();
    } catch (error) {
      // The error may concern another run that the work used, so check with the cluster.
      if (error instanceof StoppedError) void detach(() => this.#refresh());
      else if (this.noteIfPurged(error)) this.signal.throwIfAborted();
      throw error;
    } finally {
      owner.#activeCalls--;
    }
  }

  /** The state for the current settings. `configure` can change the cluster, the space and the run's name. */
  get #joined(): Joined {
    if (this.#owner !== this) return this.#owner.#joined;
    const settings = JSON.stringify([this.space.connection.config.transport.endpoints, this.space.id, this.#rootName]);
    return this.#bySettings.getOrInsertComputed(settings, () => ({
      joining: new SingleFlightCache(),
      ended: new LinkedController(),
    }));
  }

  /** The configured name, if this is that run or one of its descendants. */
  get #rootName(): string | undefined {
    if (this.#parent !== undefined) return this.#parent.#owner.#rootName;
    return this.isConfigured ? this.space.connection.config.run : undefined;
  }

  async #open(joined: Joined): Promise<RunInfo> {
    // The settings are read before the first `await`, because the result is stored under them.
    const space = this.space.pin();
    const stable = isStable(this.#origin);
    const parent = await (stable ? this.#parent?.info() : this.#parent?.join());
    const opened = await openRun(space, this.#origin, parent?.id);
    joined.info = runInfo(opened);
    if (stable && opened.effective !== 'ACTIVE') this.#stop(joined, `it is ${opened.effective.toLowerCase()}`);
    return joined.info;
  }

  #stop({ ended, info }: Joined, why: string, cause?: unknown): void {
    let remedy = 'use runstate.run(name) to start or join another';
    if (info?.key !== undefined) remedy = `its key '${info.key}' still refers to it, so start new work under a new key`;
    else if (this.#origin.kind === 'id')
      remedy = `run ${this.#origin.id} accepts no new work, so start that in another`;
    ended.abort(new StoppedError(`the run has ended: ${why}; ${remedy}`, { cause }));
  }

  /** The timer must not keep a run in memory after its last call. */
  static #startPolling(run: Run): void {
    run.#polling = true;
    const reference = new WeakRef(run);
    const pollIfActive = (): Promise<boolean> | undefined => {
      const found = reference.deref();
      if (found === undefined) return undefined;
      found.#polling = found.#activeCalls > 0;
      return found.#polling ? found.#refresh({ unlessCovered: true }).then(() => true) : undefined;
    };
    const watchIfActive = (): void => {
      const found = reference.deref();
      if (found !== undefined && found.#activeCalls > 0) found.#watch();
    };
    void detach(async () => {
      do {
        await sleep(timings.runPollMs * WATCH_AFTER_SHARE);
        watchIfActive();
        await sleep(timings.runPollMs * (1 - WATCH_AFTER_SHARE));
      } while (await pollIfActive());
    });
  }

  /** Adds the run to the client's long poll, for as long as calls are in progress. */
  #watch(): void {
    try {
      const joined = this.#joined;
      if (joined.info === undefined) return;
      pollerOf(this.space).addRun(joined, {
        id: joined.info.id,
        isInUse: () => this.#activeCalls > 0 && !joined.ended.signal.aborted,
        onEnd: (state) => this.#stop(joined, state === null ? 'it has been purged' : `it is ${state.toLowerCase()}`),
      });
    } catch (error) {
      debug('failed to watch the run: %s', error); // `configure` can make the settings invalid during a call
    }
  }

  async #refresh({ unlessCovered = false } = {}): Promise<void> {
    try {
      const joined = this.#joined;
      if (joined.info === undefined || joined.ended.signal.aborted) return;
      if (unlessCovered && pollerOf(this.space).coversRun(joined)) return;
      const { effective } = await this.space.call('GET /scopes/{scopeId}', { params: { scopeId: joined.info.id } });
      if (effective !== 'ACTIVE') this.#stop(joined, `it is ${effective.toLowerCase()}`);
    } catch (error) {
      if (!this.noteIfPurged(error)) debug("failed to read the run's state: %s", error);
    }
  }
}

function runInfo({ id, name, key, tags }: Wire<'HandlerRun'> | Wire<'ScopeView'> | RunInfo): RunInfo {
  return { id, name: name ?? '', key: key ?? undefined, tags: Object.freeze({ ...tags }) };
}

function transientIdOf(origin: Origin, parent: Run | undefined): string | undefined {
  if (origin.kind !== 'child') return undefined;
  if (origin.key === undefined) return randomUUID();
  return parent?.transientId && hashArguments([parent.transientId, origin.key]);
}

/** Separates what a fork has added to a generated key. A path omits it, so that the original's facts still apply. */
function splitForkMark(key: string): { key: string; mark: string } {
  const at = key.startsWith(GENERATED_KEY) ? key.indexOf(FORK_MARK) : -1;
  return at < 0 ? { key, mark: '' } : { key: key.slice(0, at), mark: key.slice(at) };
}
