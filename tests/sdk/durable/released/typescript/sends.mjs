// Scenarios of which job a send, a named gather or a fork belongs to.

import assert from 'node:assert/strict';
import { context, step } from 'runstate-cluster-sdk';
import {
  act,
  client,
  effect,
  PHASE,
  queue,
  REPORT,
  resultOf,
  scenario,
  stateOf,
  stop,
  stopped,
  waitStopped,
  waitUntil,
} from './scenario.mjs';
import { delegate, paused } from './subagents.mjs';

const couriers = queue('couriers', (parcel) => effect(`deliver ${parcel} in ${PHASE}`), { verb: 'agent' });
const deliver = async (parcel, options) => (await couriers.send(parcel, options)).result();

/** After the pause, only the send with a key finds an earlier job. */
async function equalInputs() {
  const first = [await deliver('a box'), await deliver('a box'), await deliver('a crate', { key: 'order-18' })];
  await stop();
  return [first, await deliver('a box'), await deliver('a crate', { key: 'order-18' })];
}

/** Without a history, this runs again, and must find the job that it has sent. */
async function dispatch(parcel) {
  const result = await deliver(parcel);
  REPORT.saw[`dispatch of ${parcel}`] = result;
  if (PHASE === 'park') await new Promise(() => {});
  return result;
}

const dispatchers = queue('dispatchers', dispatch);
const dispatchOnce = client.once(dispatch, { name: 'dispatch', lease: '10m' });

async function sendersWithoutHistory() {
  const job = await dispatchers.send('a letter');
  return [await dispatchOnce('a card'), await job.result()];
}

const waitDispatches = () => waitUntil(() => REPORT.saw['dispatch of a letter'] && REPORT.saw['dispatch of a card']);

async function draft() {
  async function polish() {
    if (PHASE === 'park' && !REPORT.effects.includes('polish the original')) return effect('polish the original');
    REPORT.keys['step of a fork'] = context().key;
    REPORT.saw['handler of a fork'] = seen;
    await stop();
    return effect('polish the fork');
  }
  const seen = [context().jobId, await client.child('sources').runId()];
  return [await act('outline the draft'), await step(polish, { name: 'polish' })()];
}

const drafts = queue('drafts', draft, { verb: 'agent', keepHistory: '7d' });

/** The call is a step. The fork has its own ID and child run, and is parked in its first own step. */
async function fork() {
  const original = await drafts.send('tides');
  const first = await original.result();
  const forked = await original.fork({ fromStep: (await original.steps()).at(-1).number });
  REPORT.saw['ID of a fork'] = forked.id;
  return [first, await forked.result()];
}

const waitFork = () => waitUntil(() => stopped.has(REPORT.saw['ID of a fork']));

async function offer(job) {
  await waitStopped(job);
  assert.ok(await job.offer('follow-up', 'one more thing'));
}

async function ending(job) {
  await Promise.allSettled([resultOf(job)]);
  return { state: await stateOf(job) };
}

export default {
  'equal inputs': scenario({ pause: equalInputs, inStep: false }),
  'senders without a history': scenario({ pause: sendersWithoutHistory, inStep: false, park: waitDispatches }),
  'named gather': paused(() => delegate('named', { name: 'sources' }), 2),
  'gather of the same name': paused(() => delegate('namesake', { name: 'sources' }), 2),
  fork: scenario({ pause: fork, inStep: false, park: waitFork }),
  'unread offer': scenario({ park: offer, finish: ending }),
};
