/** The `status` verb: reads a run's current state. */

import { AuthError } from '../../errors.js';
import type { Run } from '../run.js';
import { DiagnosticsAPI, type RunDetails } from '../status.js';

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
