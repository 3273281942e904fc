/** The check behind `queue.job(id, { within: run })`: whether a job is in a run or in one of its descendants. */

import { checkOptions, show } from '../../config/arguments.js';
import { isSameSpace, type Space } from '../../core/session/space.js';
import type { Wire } from '../../core/transport/routes.js';
import type { Task } from '../../core/waits/tasks.js';
import { ConfigError, NotFoundError, ValidationError } from '../../errors.js';
import type { Run } from '../../runs/run.js';

/** Returns the current run of a client, or `undefined` for any other value. */
export type RunOf = (client: unknown) => Run | undefined;

/**
 * The run to which a handle is limited.
 *
 * A job never leaves its run, and a retry leaves only the run of a `gather`, so one successful check is enough. The
 * handles that a handle gives out are for the same job, or for jobs that the cluster has found in that run.
 */
export class Within {
  /** The ID of the run, once the job has passed the check. */
  runId: string | undefined;
  readonly #space: Space;
  readonly #run: Run;

  constructor(space: Space, run: Run) {
    this.#space = space;
    this.#run = run;
  }

  /** Validates the options of `queue.job` without a request. Options that lack a run must not turn the check off. */
  static fromOptions(space: Space, options: unknown, runOf: RunOf): Within {
    const { within } = checkOptions(options as { within?: unknown }, ['within'], 'job');
    const run = runOf(within);
    if (run === undefined) {
      throw new ConfigError(
        `within: expected a client, as in job(id, { within: runstate.child(name, { key }) }), not ${show(within)}; ` +
          'if the user has no run, refuse the request',
      );
    }
    if (!isSameSpace(run.space, space)) {
      throw new ConfigError('within: the run is in another space or cluster than the queue; get both from one client');
    }
    return new Within(space, run);
  }

  get hasPassed(): boolean {
    return this.runId !== undefined;
  }

  /** Returns the job if this call had to read it. Throws the same `NotFoundError` for a missing or a foreign job. */
  async check(jobId: string, signal: AbortSignal | undefined): Promise<Task | undefined> {
    if (this.hasPassed) return undefined;
    try {
      const task = await this.#find(jobId, signal);
      if (task !== undefined) return task;
    } catch (error) {
      // The ID may be any text from a URL.
      if (!(error instanceof NotFoundError || error instanceof ValidationError)) throw error;
    }
    throw notFound(jobId);
  }

  /** Like `check`, for a job whose ending a durable job has recorded. That record outlives the job. */
  async checkReplay(jobId: string): Promise<void> {
    try {
      if (this.hasPassed || (await this.#find(jobId)) !== undefined) return;
    } catch (error) {
      if (error instanceof NotFoundError) return;
      throw error;
    }
    throw notFound(jobId);
  }

  /** Returns the job, or `undefined` if it is in another run. Throws `NotFoundError` if it does not exist. */
  async #find(taskId: string, signal?: AbortSignal): Promise<Task | undefined> {
    const space = this.#space;
    const runs = new Map<string, Promise<Wire<'ScopeView'>>>();
    const read = (scopeId: string): Promise<Wire<'ScopeView'>> => {
      if (!runs.has(scopeId)) runs.set(scopeId, space.call('GET /scopes/{scopeId}', { params: { scopeId }, signal }));
      return runs.get(scopeId)!;
    };
    const task = await space.call('GET /tasks/{taskId}', { params: { taskId }, signal });
    for (let id: string | null = task.scopeId; id !== null; id = (await read(id)).parentId) {
      if (await this.#run.hasId(id, read, signal)) {
        this.runId = id;
        return task;
      }
    }
    return undefined;
  }
}

function notFound(jobId: string): NotFoundError {
  return new NotFoundError(
    `job ${show(jobId)} not found in this run or its child runs: the ID is wrong, the job belongs to another run, or ` +
      'it has been deleted; check the ID, and `within`, which defaults to the run of `use`',
    { status: 404 },
  );
}
