// Import this module in a worker to report each final failure of a job to Sentry. See ops/docs/recipes.md.

import * as Sentry from '@sentry/node'; // after Sentry.init()
import runstate, { type JobFailure } from 'runstate-cluster-sdk';

function error(failure: JobFailure) {
  const job = { queue: failure.queue, job: failure.jobId, run: failure.runId };
  Sentry.captureException(failure, { tags: { ...failure.tags, ...job } });
}

runstate.configure({ logger: { warn: console.warn, error } });
