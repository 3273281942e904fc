// Scenarios of the order in which an agent has got the results of other jobs, which format 5 records.

import { NonRetryableError, NotFoundError, step, TaskFailedError, TimeoutError } from 'runstate-cluster-sdk';
import { followers } from './children.mjs';
import { act, effect, PHASE, queue, scenario, stop, waitState } from './scenario.mjs';
import { recordedOrder, resultOrTimeout } from './subagents.mjs';

const rejected = new Set(); // names

async function bid(name) {
  if (name.startsWith('slow')) await stop();
  if (name.startsWith('flaky') && PHASE === 'park' && !rejected.has(name)) {
    rejected.add(name);
    throw new NonRetryableError(effect(`reject ${name}`));
  }
  return effect(`accept ${name}`);
}

const bidders = queue('bidders', bid, { verb: 'agent' });

/** The second worker replays the wait for a job only once that has a result. */
async function letSucceed(job) {
  if (PHASE === 'resume') await waitState(job, 'succeeded');
}

/** The loser has no record, and has ended before the replay. */
async function openRace() {
  const jobs = [await bidders.send('slow bid'), await bidders.send('fast bid')];
  await letSucceed(jobs[0]);
  const order = [];
  async function weigh(result) {
    await stop();
    return effect(`weigh: ${result}`);
  }
  async function follow(job) {
    const result = await job.result();
    order.push(result);
    await step(weigh, { name: 'weigh' })(result);
  }
  await Promise.all(jobs.map(follow));
  return order;
}

/** Each branch has gone on without a result. The first two results exist at the replay. */
async function parallelFallbacks() {
  async function orFallback(job, timeout) {
    try {
      return await job.result({ timeout });
    } catch (error) {
      if (![TaskFailedError, TimeoutError, NotFoundError].some((kind) => error instanceof kind)) throw error;
      return act(`go on after ${error.name}`);
    }
  }
  const flaky = await bidders.send('flaky courier');
  const slow = await bidders.send('slow courier');
  if (PHASE === 'resume') await flaky.retry();
  await letSucceed(flaky);
  await letSucceed(slow);
  return Promise.all([orFallback(flaky), orFallback(slow, 0.05), orFallback(bidders.job('tsk_unknown'))]);
}

/** The ending would also answer the waits that have missed it. */
async function missedResult() {
  const job = await followers.send('miss a result');
  const seen = [await resultOrTimeout(job, 0.05), await resultOrTimeout(job, 0.05)];
  await act('stop polling'); // or the note would omit the second timeout after a stall
  const signal = AbortSignal.timeout(PHASE === 'park' ? 6000 : 250); // the first wait must outlast a frozen process
  seen.push(await job.result({ signal }).catch((error) => (signal.aborted ? 'gave up' : Promise.reject(error))));
  if (PHASE === 'park') effect('miss a result'); // a step here would itself hold the ending back
  return [...seen, await job.result()];
}

const raced = (before) => scenario({ before, inStep: false, queue: 'former agents' });

export default {
  "agent's race": raced(() => recordedOrder('racing ')),
  "agent's open race": scenario({ pause: openRace, queue: 'former agents' }),
  "agent's parallel fallbacks": raced(parallelFallbacks),
  "agent's missed result": raced(missedResult),
};
