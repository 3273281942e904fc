/** Diagnostics show which workers hold leases, which clients are waiting, and why. Do not use them to coordinate. */

import type { Space } from '../core/session/space.js';
import type { Wire } from '../core/transport/routes.js';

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
