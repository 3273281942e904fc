// Scenarios of jobs that are sent in a child run without a key.

import { context, use } from 'runstate-cluster-sdk';
import { checks, failed } from './agents.mjs';
import { client, scenario, stop } from './scenario.mjs';
import { delegate, paused } from './subagents.mjs';

const outside = client.child('outside'); // no history has its key, so each worker has another

const openGather = () => use(client.child('research').child('search', { key: 'web' }), () => delegate('keyless'));

/** The second worker's call shares the job of the first, because it goes to the same run. */
function repeatedSend() {
  return use(client.child('review'), async () => {
    const first = await checks('keyless draft');
    await stop();
    return [first, await checks('keyless draft')];
  });
}

/** The retry returns to the same run. */
async function failedGather() {
  const run = client.child('audit');
  return [await use(run, () => checks.gather(['bad keyless ledger'], { need: 1 })), context().attempt];
}

export default {
  'gather in a run from outside the job': paused(() => use(outside, () => delegate('outside')), 2, { queue: 'agents' }),
  'gather in a run without a key': paused(openGather, 2, { queue: 'agents' }),
  'send in a run without a key': scenario({ pause: repeatedSend, inStep: false }),
  'failed gather in a run without a key': failed(failedGather, { queue: 'agents' }),
};
