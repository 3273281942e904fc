/**
 * The status of a run, and diagnostics: which workers hold leases, which clients are waiting, and why.
 *
 * The results can be out of date when they arrive, so do not use them to coordinate.
 */

import type { Space } from '../core/session/space.js';
import type { Wire } from '../core/transport/routes.js';
import { AuthError } from '../errors.js';
import type { Run } from './run.js';

const STATES = { ACTIVE: 'running', CANCELLED: 'stopped', COMPLETED: 'finished', EXPIRED: 'expired' } as const;

/** The state of a run and its descendants. Both lists are empty if the API key lacks the `read` permission. */
export interface RunStatus {
  run: { id: string; name: string; state: (typeof STATES)[keyof typeof STATES]; deadline: Date | null };
  /** The workers that hold leases: how many, and when the first expires unless it is renewed. */
  workers: { worker: string; holding: number; leaseExpiresAt: Date }[];
  /** The clients in wait queues. `name` is the name of the pool, quota or budget, or the claim's key. */
  waiting: { kind: 'slots' | 'limit' | 'budget' | 'claim'; name: string; units: number }[];
}

export async function status(run: Run): Promise<RunStatus> {
  const { id, name } = await run.info();
  const details = await new DiagnosticsAPI(run.space).run(id).catch(async (error: unknown): Promise<RunDetails> => {
    if (!(error instanceof AuthError)) throw error;
    const scope = await run.space.call('GET /scopes/{scopeId}', { params: { scopeId: id } });
    return { run: scope, tasks: {}, workers: [], waiting: [], waitingAllowances: [], waitingClaims: [] };
  });
  const { effective, deadline } = details.run;
  return {
    run: { id, name, state: STATES[effective], deadline: deadline === null ? null : new Date(deadline) },
    workers: details.workers.map(({ holder, keys, earliestLeaseExpiry }) => ({
      worker: holder,
      holding: keys.length,
      leaseExpiresAt: new Date(earliestLeaseExpiry),
    })),
    waiting: [
      ...details.waiting.map(({ permit, units }) => ({ kind: 'slots', name: permit, units }) as const),
      ...details.waitingAllowances.map(({ allowance, units }) => ({ kind: 'limit', name: allowance, units }) as const),
      ...details.waitingClaims.map(({ key }) => ({ kind: 'claim', name: key, units: 1 }) as const),
      ...(details.waitingBudgets ?? []).map(({ budget }) => ({ kind: 'budget', name: budget, units: 1 }) as const),
    ],
  };
}

/** A worker and the leases that it holds. */
export type WorkerDetails = Wire<'Worker'>;
/** The clients that wait for pool slots, quota units, claims and reserved money. */
export type Waits = Pick<Wire<'Waits'>, 'waiting' | 'waitingAllowances' | 'waitingClaims' | 'waitingBudgets'>;
export type RunDetails = Waits & Pick<Wire<'RunView'>, 'run' | 'workers' | 'tasks'>;
export type Explanation = Wire<'Explained'>;

/** Inspects a space. Available as `rs.diagnostics`. Requires an API key with the `read` permission. */
export class DiagnosticsAPI {
  readonly #space: Space;

  /** @internal */
  constructor(space: Space) {
    this.#space = space;
  }

  /** Returns the workers, waiters and task counts of a run and its descendants. */
  async run(scopeId: string): Promise<RunDetails> {
    const pages = await allPages((cursor) =>
      this.#space.call('GET /ops/runs/{scopeId}', { params: { scopeId }, query: { cursor } }),
    );
    const workers = new Map<string, WorkerDetails>();
    for (const worker of pages.flatMap((page) => page.workers)) {
      const known = workers.get(worker.holder);
      workers.set(worker.holder, known ? mergeWorker(known, worker) : worker);
    }
    const { run, tasks } = pages.at(-1)!;
    return { run, tasks, workers: [...workers.values()], ...mergeWaits(pages) };
  }

  /** Returns the workers that hold leases in a run or its descendants. */
  async workers(scopeId: string): Promise<WorkerDetails[]> {
    return (await this.run(scopeId)).workers;
  }

  /** Returns all waiters in the space, longest-waiting first. */
  async waits(): Promise<Waits> {
    return mergeWaits(await allPages((cursor) => this.#space.call('GET /ops/waits', { query: { cursor } })));
  }

  /** Explains why the task, message or waiter with this ID is waiting. */
  explain(id: string): Promise<Explanation> {
    return this.#space.call('GET /ops/explain/{id}', { params: { id } });
  }
}

async function allPages<P extends { nextCursor: string | null }>(fetch: (cursor?: string) => Promise<P>): Promise<P[]> {
  const pages = [await fetch()];
  for (let cursor; (cursor = pages.at(-1)?.nextCursor);) pages.push(await fetch(cursor));
  return pages;
}

function mergeWorker(a: WorkerDetails, b: WorkerDetails): WorkerDetails {
  const earliestLeaseExpiry =
    a.earliestLeaseExpiry < b.earliestLeaseExpiry ? a.earliestLeaseExpiry : b.earliestLeaseExpiry;
  return { holder: a.holder, keys: [...a.keys, ...b.keys], holds: [...a.holds, ...b.holds], earliestLeaseExpiry };
}

function mergeWaits(pages: readonly Waits[]): Waits {
  return {
    waiting: pages.flatMap((page) => page.waiting),
    waitingAllowances: pages.flatMap((page) => page.waitingAllowances),
    waitingClaims: pages.flatMap((page) => page.waitingClaims),
    waitingBudgets: pages.flatMap((page) => page.waitingBudgets ?? []),
  };
}
