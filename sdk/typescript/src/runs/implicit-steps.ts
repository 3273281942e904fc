/**
 * Makes the SDK's own requests so that a replay neither repeats them nor moves them to another run.
 *
 * Sending a job or a message is a step for that. Other requests record their result as a fact.
 */

import { isDeepStrictEqual } from 'node:util';
import { hashArguments } from '../core/identity/keys.js';
import { parse } from '../core/runtime/json.js';
import type { Space } from '../core/session/space.js';
import type { Wire } from '../core/transport/routes.js';
import { Interrupted, interruptible } from '../core/work/regions.js';
import { classify } from '../core/work/verdicts.js';
import type { Facts } from '../durable/history/facts.js';
import type { HistoryRecord } from '../durable/history/rules.js';
import type { Store } from '../durable/history/store.js';
import { type Routine, routines } from '../durable/state/routines.js';
import { runStep, type Step } from '../durable/step.js';
import { ConflictError, NonRetryableError, NotFoundError, StoppedError, ValidationError } from '../errors.js';
import { Run } from './run.js';

const MARKER_NAME = 'replay marker';

/** Returns the facts of the caller's routine, if it is in a durable job that records them. */
export function currentFacts(): Facts | undefined {
  const routine = routines.getStore();
  return routine?.execution.store.origin.lacksFacts ? undefined : routine?.facts;
}

/** Makes a request, unless its result is a fact. `atOnce` does not wait for the next record. */
export async function unlessRecorded<T>(
  run: Run,
  identity: readonly unknown[],
  request: () => Promise<T>,
  { atOnce = false } = {},
): Promise<T> {
  const facts = currentFacts();
  if (facts === undefined) return request();
  const { call, text } = facts.match(run.path, ...identity);
  if (text !== undefined) return parse(text) as T;
  const result = await request();
  facts[atOnce ? 'record' : 'keep'](call, result);
  return result;
}

/** Returns the run for a call. That is the current one, unless a replay has given its caller another child. */
export function homeOf(current: Run, ...identity: unknown[]): Run {
  const routine = routines.getStore();
  if (routine === undefined || isDeepStrictEqual(current.kind, current.path)) return current;
  return current.at(routine.facts.home(current.path, current.kind, ...identity));
}

/**
 * `send` returns JSON. In a step, it gets a key with which the cluster recognizes a repetition.
 *
 * @param recipient The ID with which the job's handle was made.
 */
export function sendAsStep<T>(
  name: string,
  message: unknown,
  send: (key?: string) => Promise<T>,
  recipient: string,
): Promise<T> {
  const routine = routines.getStore();
  if (routine === undefined) return send();
  let identity = hashArguments([name, message]);
  if (!routine.execution.store.origin.omitsRecipients) {
    identity = hashArguments([identity, routine.results.nameOf(recipient)]);
  }
  const step: Step = { name, identity, run: (key) => send(hashArguments([key])) };
  return interruptible(() => runStep(routine, step) as Promise<T>);
}

/** The sending of a job. Both functions get the job's run first. */
export interface JobSending<T> {
  /** The caller's current run. */
  run: Run;
  signal: AbortSignal | undefined;
  send(run: Run, key?: string): Promise<T>;
  /** Given the recorded result, looks it up again, because an import has changed its IDs. */
  find(run: Run, recorded: T): Promise<T>;
}

/** Like `sendAsStep`, for a job. */
export function sendJobAsStep<T>(name: string, taskKey: string, job: JobSending<T>): Promise<T> {
  const routine = routines.getStore();
  if (routine === undefined) return job.send(job.run);
  const identity = hashArguments([name, taskKey]);
  const placement = place(routine, job.run, identity, job.signal);
  const step: Step = {
    name,
    identity,
    run: (key) => placement.send((run) => job.send(run, hashArguments([key]))),
    afterImport: async (recorded) => job.find(await placement.find(), recorded as T),
    sentJob: (sent) => (sent as string[])[0]!,
  };
  return interruptible(() => runStep(routine, step) as Promise<T>);
}

/** The run of one step's jobs. Unless the current run is transient, it is that run. */
export interface Placement {
  /** Calls `work` with the run for its jobs. This is the body of the step. */
  send<T>(work: (run: Run) => Promise<T>): Promise<T>;
  /** Returns the run in which to look for the jobs of a step that has ended. */
  find(): Promise<Run>;
}

/** Returns the placement of a step. Call this just before the step, also if that will only be replayed. */
export function place(routine: Routine, current: Run, identity: string, signal: AbortSignal | undefined): Placement {
  if (current.transientId !== undefined) return new NotedPlacement(routine, current, identity, signal);
  const home = homeOf(current, 'send', identity);
  return { send: (work) => work(home), find: () => Promise.resolve(home) };
}

/** A note in the step's routine. */
type Note = HistoryRecord & {
  body: {
    /** The ID of the run. */
    sentIn: string;
    /** Identifies the call of the step. */
    sentBy: string;
    /** The key of the run's marker. */
    marker: string;
    /** Whether it is the copy that follows an error of the step. */
    hasFailed?: true;
  };
};

/** The latest notes that one attempt knows. */
interface Notes {
  /** By their field `sentBy`. */
  byCall: Map<string, Note>;
  /** By the `transientId` under which this attempt has made or replayed their call. */
  byRun: Map<string, Note>;
}

const notesByStore = new WeakMap<Store, Notes>();
/** How often each routine has made each call. */
const countsByRoutine = new WeakMap<Routine, Map<string, number>>();

/**
 * Keeps a `send` or `gather` in the transient run that it began in.
 *
 * A child run is *transient* if no history has its key: it was created outside the job, or the job's origin `lacksFacts`.
 * It can be new at each replay, and so can its descendants. A step that sent its jobs to the current run would then send
 * them again. So it first notes the run, and a replay uses that.
 *
 * An import changes the run's ID, but keeps keys. So the run also gets a *marker*: an empty child with a unique key.
 */
class NotedPlacement implements Placement {
  readonly #transientId: string;
  readonly #current: Run;
  readonly #signal: AbortSignal | undefined;
  readonly #store: Store;
  readonly #notes: Notes;
  readonly #call: string;

  constructor(routine: Routine, current: Run, identity: string, signal: AbortSignal | undefined) {
    this.#transientId = current.transientId!;
    this.#current = current;
    this.#signal = signal;
    this.#store = routine.execution.store;
    this.#notes = notesOf(this.#store);
    this.#call = `${routine.number}/${identity}#${count(routine, identity)}`;
    const note = this.#notes.byCall.get(this.#call);
    if (note !== undefined) this.#remember(note);
  }

  async send<T>(work: (run: Run) => Promise<T>): Promise<T> {
    const routine = routines.getStore()!;
    let note = this.#store.history.notesIn(routine.number, 'sentIn').at(-1) as Note | undefined;
    let run: Run;
    if (note !== undefined && !note.body.hasFailed) {
      run = await this.#resume(routine, note);
    } else {
      const chosen = await this.#choose(note ?? this.#notes.byRun.get(this.#transientId));
      run = chosen.run;
      note = await this.#append(routine, { sentIn: run.knownId!, sentBy: this.#call, marker: chosen.marker });
    }
    try {
      return await work(run);
    } catch (error) {
      const isFailure = !(error instanceof Interrupted) && ['retry', 'fail'].includes(classify(error).job);
      const sentIn = run.knownId!; // which an import has changed
      if (isFailure) await this.#append(routine, { ...note.body, sentIn, hasFailed: true });
      throw error;
    }
  }

  async find(): Promise<Run> {
    const note = this.#notes.byCall.get(this.#call);
    const found = note && (await this.#read(note));
    return found ? Run.admitted(this.#current.space, found) : this.#current;
  }

  /** Returns the run of an unfinished step, even if it has ended. Otherwise each wake could renew its deadline. */
  async #resume(routine: Routine, note: Note): Promise<Run> {
    const found = await this.#read(note);
    if (found !== undefined) return Run.admitted(this.#current.space, found);
    const message =
      'failed to resume a send or gather: the child run of its jobs has been purged, or had ended before an export. ' +
      `To send them again, run \`runstate retry ${routine.execution.job.taskId} --from-step ${note.parent}\`.`;
    throw routine.interrupt(new NonRetryableError(message));
  }

  /**
   * Returns the run for a step that is new or has failed.
   *
   * The run of an earlier note has the jobs that the step may share or rejoin. If that run has ended, the step could
   * never succeed there, so it moves to the current one.
   */
  async #choose(earlier: Note | undefined): Promise<{ run: Run; marker: string }> {
    const current = this.#current;
    if (earlier !== undefined) {
      const { sentIn, marker } = earlier.body;
      if (!this.#store.imported.has(earlier.number) && sentIn === current.knownId) return { run: current, marker };
      const found = await this.#read(earlier);
      if (found?.effective === 'ACTIVE') return { run: Run.admitted(current.space, found), marker };
    }
    const { id } = await current.info(this.#signal);
    const marker = `runstate:${hashArguments([this.#transientId, id])}`;
    await mark(current.space, id, marker, this.#signal);
    return { run: current, marker };
  }

  /** Returns a note's run, unless it no longer exists. */
  async #read({ number, body }: Note): Promise<Wire<'ScopeView'> | undefined> {
    const space = this.#current.space.pin();
    const signal = this.#signal;
    // An ID from before an import may now belong to an unrelated run.
    const scopeId = this.#store.imported.has(number)
      ? await space.cached(['marked run', body.marker], () => markedId(space, body.marker), signal)
      : body.sentIn;
    if (scopeId === undefined) return undefined;
    try {
      return await space.call('GET /scopes/{scopeId}', { params: { scopeId }, signal });
    } catch (error) {
      if (error instanceof NotFoundError) return undefined;
      throw error;
    }
  }

  async #append(routine: Routine, body: Note['body']): Promise<Note> {
    const note = (await routine.append({ kind: 'note' }, body)) as Note;
    this.#remember(note);
    return note;
  }

  #remember(note: Note): void {
    this.#notes.byCall.set(this.#call, note);
    this.#notes.byRun.set(this.#transientId, note);
  }
}

function notesOf(store: Store): Notes {
  return notesByStore.getOrInsertComputed(store, () => {
    const recorded = store.history.recordsWith('sentBy') as Note[];
    return { byCall: new Map(recorded.map((note) => [note.body.sentBy, note])), byRun: new Map() };
  });
}

/** Counts a call, and returns how often its routine has made it. */
function count(routine: Routine, identity: string): number {
  const counts = countsByRoutine.getOrInsertComputed(routine, () => new Map());
  const total = (counts.get(identity) ?? 0) + 1;
  counts.set(identity, total);
  return total;
}

/** Gives a run its marker. If the run can have no child, that must not keep it from taking or returning a job. */
async function mark(space: Space, parentId: string, key: string, signal: AbortSignal | undefined): Promise<void> {
  try {
    await space.call('POST /scopes', { body: { name: MARKER_NAME, parentId, key }, signal });
  } catch (error) {
    if (![ConflictError, StoppedError, ValidationError].some((refusal) => error instanceof refusal)) throw error;
  }
}

/** Returns the ID of the run that has a marker. A page can be empty although a later one is not. */
async function markedId(space: Space, key: string): Promise<string | undefined> {
  let cursor: string | undefined;
  do {
    const { scopes, nextCursor } = await space.call('GET /scopes', { query: { key, cursor } });
    if (scopes[0] !== undefined) return scopes[0].parentId!;
    cursor = nextCursor ?? undefined;
  } while (cursor !== undefined);
  return undefined;
}
