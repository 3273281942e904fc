// Scenarios of the version, the ID and the start time that a job keeps.

import { context, jobStartedAt, jobVersion, NonRetryableError } from 'runstate-cluster-sdk';
import { act, approved, PHASE, scenario, stateOf, waitDelayed, waitUntil } from './scenario.mjs';

const retried = new Set(); // job IDs

async function failUntilRetried() {
  const { jobId } = context();
  const link = await act(`link to ${jobId}`);
  if (PHASE === 'park' && !retried.has(jobId)) throw new NonRetryableError('outage');
  return [jobId, link];
}

async function retry(job) {
  await waitUntil(async () => (await stateOf(job)) === 'failed');
  retried.add(job.id);
  await waitDelayed(await job.retry());
}

export default {
  // No call depends on the version, or a worker that had lost it could find it again by trial.
  version: scenario({ before: () => jobVersion(), queue: 'versioned' }),
  'start time': scenario({ before: () => jobStartedAt().toISOString() }),
  'retried job': approved({ before: failUntilRetried, park: retry }),
};
