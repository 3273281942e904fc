// Sub-agents for the tests of a lead, and the waits of those tests.

import { setTimeout as sleep } from 'node:timers/promises';
import { context, NonRetryableError } from 'runstate-cluster-sdk';
import { eventually, HANG_SECONDS } from '../support/server.js';
import { useTimings } from '../support/timings.js';

/** Defines sub-agents that return their names. One whose name begins with `slow` first waits until it is released. */
export function subAgents({ rs }, timings) {
  useTimings({ pauseCheckMs: 20, messagePollMs: 50, cancellationPollMs: 200, ...timings });
  const agents = { started: [], ids: {}, released: new Set(), failing: new Set() };
  const handle = async (name) => {
    const { jobId, signal } = context();
    agents.started.push(name);
    agents.ids[name] = jobId;
    if (agents.failing.has(name)) throw new NonRetryableError('a bug');
    while (name.startsWith('slow') && !agents.released.has(name)) await sleep(10, undefined, { signal });
    return name;
  };
  return Object.assign(agents, { queue: rs.queue('agents', handle, { concurrency: 8 }) });
}

export async function serve(scene, lead, options, serving = {}) {
  await scene.start(lead, options);
  return scene.serve(serving, scene.rs);
}

export const reaches = (job, state) => eventually(async () => (await job.status()).state === state);
export const paused = ({ job }) => reaches(job, 'delayed');
export const result = ({ job }) => job.result({ timeout: HANG_SECONDS });
export const warned = ({ server }, text) => eventually(() => server.warnings.some((each) => each.includes(text)));
