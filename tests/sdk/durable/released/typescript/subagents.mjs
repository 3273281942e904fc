// Scenarios of leads that pause for their sub-agents, and of what a history records about such waits.

import { createHash, randomBytes } from 'node:crypto';
import { context, receive, RetryLater, step, TimeoutError } from 'runstate-cluster-sdk';
import {
  act,
  approval,
  approved,
  effect,
  queue,
  resultOf,
  scenario,
  stateOf,
  stop,
  waitDelayed,
  waitStopped,
  waitUntil,
} from './scenario.mjs';

const COPIES = 300; // of a 60 KB result, which together exceed a history

const analyze = async (name) => [await act(`${name}: draft`), await approval()];
export const analysts = queue('analysts', analyze, { durable: true });
const downloads = queue('downloads', (name) => {
  effect(name);
  return randomBytes(45_000).toString('base64');
});

async function waitingChildren(lead) {
  const children = [];
  for (const { job } of await analysts.waiting()) {
    if ((await job.status()).parentId === lead.id) children.push(job);
  }
  return children;
}

async function approveChildren(lead) {
  for (const child of await waitingChildren(lead)) await child.send('approval', 'approved');
  return resultOf(lead);
}

async function cancelAndRetry(lead) {
  const children = await waitingChildren(lead);
  await lead.cancel();
  for (const child of children) await waitUntil(async () => (await stateOf(child)) === 'cancelled');
  await lead.retry();
  for (const child of children) {
    await waitDelayed(child);
    await child.send('approval', 'approved');
  }
  return resultOf(lead);
}

/** Returns a scenario whose lead has paused while this many of its sub-agents wait for an approval. */
export function paused(pause, children, fields) {
  async function park(lead) {
    await waitUntil(async () => (await waitingChildren(lead)).length === children);
    await waitDelayed(lead);
  }
  return scenario({ pause, park, queue: 'leads', inStep: false, finish: approveChildren, ...fields });
}

export const delegate = (name, options) => analysts.gather([`${name} 1`, `${name} 2`], options);

export async function resultOrTimeout(job, timeout) {
  try {
    return await job.result({ timeout });
  } catch (error) {
    if (!(error instanceof TimeoutError)) throw error;
    return 'timed out';
  }
}

const resultWithin = async (timeout) => resultOrTimeout(await analysts.send(`within ${timeout}`), timeout);
const questionBesideGather = () => Promise.all([delegate('asking'), receive('question')]);

/** The child has ended before the replay, which must time out nevertheless. */
async function recordedTimeout() {
  const job = await analysts.send('late');
  const first = await resultOrTimeout(job, 0.05);
  await job.send('approval', 'approved');
  return [first, await job.result()];
}

/** Both children have ended before the replay, in which the first branch must still return last. */
export async function recordedOrder(prefix = '') {
  const slow = await analysts.send(`${prefix}slow`);
  const fast = await analysts.send(`${prefix}fast`);
  const order = [];
  async function followFast() {
    await fast.send('approval', 'approved');
    await fast.result();
    order.push('fast');
    await slow.send('approval', 'approved');
  }
  await Promise.all([slow.result().then(() => order.push('slow')), followFast()]);
  return order;
}

let polls = 0;

/** No step follows the timeout, so each pass waits again. The first worker dies in the third. */
async function polledResult() {
  await act('note the poll');
  const result = await resultOrTimeout(await analysts.send('polled'), 0.05);
  if (result !== 'timed out') return result;
  polls += 1;
  if (polls === 3) await stop();
  throw new RetryLater(0.02);
}

async function waitPolling(lead) {
  await waitStopped(lead);
  await waitUntil(async () => (await waitingChildren(lead)).length === 1);
}

/** A finished step has followed the timeout, so it outlasts the error of a later step. */
async function timeoutBeforeFailedStep() {
  async function publish() {
    await stop();
    if (context().attempt < 3) throw new Error('outage'); // the first worker's death has used one
  }
  const job = await analysts.send('overdue');
  const first = await resultOrTimeout(job, 0.05);
  await job.send('approval', 'approved');
  await job.result();
  await step(publish, { name: 'publish' })();
  return first;
}

/** The child has ended before the replay, in which it must still take the first offer. */
async function offers() {
  const job = await analysts.send('offered');
  const taken = await job.offer('approval', 'approved');
  return [taken, await job.result(), await job.offer('approval', 'too late', { key: 'last' })];
}

/** Without a payload store, the history refers to the group. Equal inputs share one job, to save space. */
async function largeGather() {
  const results = await downloads.gather(Array(COPIES).fill('large result'));
  return [results.length, createHash('sha256').update(results.at(-1)).digest('hex')];
}

export default {
  'paused gather': paused(() => delegate('all', { priority: 5 }), 2),
  'paused gather in a step': paused(() => delegate('needed', { need: 2 }), 2, { inStep: true }),
  'cancelled lead': paused(() => delegate('cancelled'), 2, { finish: cancelAndRetry }),
  'question beside a gather': paused(questionBesideGather, 2, { answers: [['question', 'Which year?']] }),
  'paused result': paused(() => resultWithin('3d'), 1),
  // This deadline passes between the workers.
  'expired result': paused(() => resultWithin('30m'), 1, { finish: resultOf }),
  'recorded timeout': scenario({ before: recordedTimeout, inStep: false }),
  'recorded order': scenario({ before: recordedOrder, inStep: false }),
  'polled result': scenario({ pause: polledResult, inStep: false, park: waitPolling, finish: approveChildren }),
  'timeout before a failed step': scenario({ pause: timeoutBeforeFailedStep, inStep: false }),
  offers: scenario({ before: offers, inStep: false }),
  'large gather': approved({ before: largeGather, inStep: false, queue: 'storeless' }),
};
