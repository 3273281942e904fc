// Scenarios of the version, the ID, the start time and the input that a job keeps.

import { context, jobStartedAt, jobVersion, NonRetryableError } from 'runstate-cluster-sdk';
import { act, approved, get, PHASE, queue, scenario, stateOf, waitDelayed, waitUntil } from './scenario.mjs';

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

const tickets = queue('tickets', () => act('close the ticket'), { verb: 'agent', keepHistory: '7d' });

/** The ticket has succeeded under the first worker, so only its history has its input. */
async function keptInput() {
  const job = await tickets.send({ from: 'Zoë 😀', order: 17 });
  await job.result();
  return (await get(`/tasks/${job.id}/steps?bodies=true`)).input;
}

export default {
  // No call depends on the version, or a worker that had lost it could find it again by trial.
  version: scenario({ before: () => jobVersion(), queue: 'versioned' }),
  'start time': scenario({ before: () => jobStartedAt().toISOString() }),
  'retried job': approved({ before: failUntilRetried, park: retry }),
  'kept input': scenario({ before: keptInput, inStep: false }),
};
