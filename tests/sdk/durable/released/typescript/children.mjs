// Scenarios of jobs that wait for other jobs.

import { context, NotFoundError, receive, step, TaskFailedError, TimeoutError } from 'runstate-cluster-sdk';
import {
  act,
  describe,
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
import { Declined } from './steps.mjs';

const childIds = {}; // by order
const declined = new Set([0, 10, 20, 30]); // these orders fail
const UNFINISHED = new Set([96, 97, 98, 99]); // these end only under the second worker

async function refund(order) {
  childIds[order] = context().jobId;
  if (UNFINISHED.has(order)) await stop();
  const note = effect(`child ${order}`);
  if (declined.has(order)) throw new Declined(note);
  return { order, amount: '0.0004', note };
}

const refunds = queue('refunds', refund, { nonRetryable: [Declined] });
const inbox = queue('inbox', async () => [await receive('note'), await receive('note')], { durable: true });
// The TTL passes between the workers.
const lookups = queue('lookups', (topic) => effect(`look up ${topic}`), { ttl: '10m' });
export const followers = queue('followers', async (label) => {
  await waitUntil(() => REPORT.effects.includes(label));
  return effect(`after ${label}`);
});

/** Waits until each child has stopped or ended. */
async function waitChildren(...orders) {
  const hasSettled = async (id) => stopped.has(id) || ['succeeded', 'failed'].includes(await stateOf(refunds.job(id)));
  for (const order of orders) await waitUntil(() => childIds[order] && hasSettled(childIds[order]));
}

async function children() {
  const job = await inbox.send('mail');
  await job.send('note', { order: 2n ** 63n });
  await job.send('note', 'bye', { key: 'last' });
  const [done, failed] = await refunds.gather([2, 0], { returnExceptions: true });
  return [[job.id, await job.result()], await refunds(1), done, [describe(failed), failed.input, failed.job.id]];
}

async function purgedChild() {
  const job = await lookups.send('tides');
  const isPurged = async () => (await job.status().catch((error) => error)) instanceof NotFoundError;
  if (PHASE === 'resume') await waitUntil(isPurged);
  return job.result();
}

async function failedChild() {
  try {
    return await refunds(10);
  } catch (error) {
    if (!(error instanceof TaskFailedError)) throw error;
    return act(`escalate ${error.input}`);
  }
}

/** The parent has acted on the failure, so its replay must not see this success. */
async function repairChild(job) {
  await waitStopped(job);
  declined.delete(10);
  await resultOf(await refunds.job(childIds[10]).retry());
}

const book = async (job, label) => [await resultOf(job), await act(label)];

/** They end in the opposite order of their starts. */
async function overlappingChildren() {
  const slow = await followers.send('book fast');
  const fast = await refunds.send(4);
  return Promise.all([book(slow, 'book slow'), book(fast, 'book fast')]);
}

/** The downtime is longer than the timeout, which starts again with the next attempt. */
async function openResult() {
  const unfinished = await refunds.send(96);
  const finished = await refunds.send(5);
  const bookAndStop = async () => [await book(finished, 'book finished'), await stop()];
  return Promise.all([book(unfinished, 'book unfinished'), bookAndStop()]);
}

async function waitOpenResult(job) {
  await waitStopped(job);
  await waitChildren(96);
}

/** The child ends only after the pause, so the replay times out whether or not that was recorded. */
async function timedOutResult() {
  const job = await inbox.send('late mail');
  try {
    return await job.result({ timeout: 0.05 });
  } catch (error) {
    if (!(error instanceof TimeoutError)) throw error;
  }
  const reminder = await act('remind');
  await stop();
  for (const note of ['sorry', 'done']) await job.send('note', note);
  return [reminder, await resultOf(job)];
}

/** Only a step records a status. The handler's own call sees the cancellation in a replay. */
async function statuses() {
  const job = await refunds.send(6, { delay: '3d' });
  const states = [await stateOf(job), await step(() => stateOf(job), { name: 'readState' })()];
  await job.cancel();
  await act('give up');
  await stop();
  return states;
}

function openGather(orders, { inStep = false, ...options }) {
  const gather = async () => {
    const results = await refunds.gather(orders, options);
    return results.map((each) => (each instanceof Error ? each.name : each));
  };
  return scenario({ pause: gather, inStep, park: () => waitChildren(...orders) });
}

export default {
  children: scenario({ before: children }),
  'purged child': scenario({ before: purgedChild, inStep: false }),
  'repaired child': scenario({ before: failedChild, inStep: false, park: repairChild }),
  'overlapping children': scenario({ before: overlappingChildren, inStep: false }),
  'open result': scenario({ pause: openResult, inStep: false, park: waitOpenResult }),
  'timed-out result': scenario({ pause: timedOutResult, inStep: false }),
  statuses: scenario({ pause: statuses, inStep: false }),
  'gather in a step': openGather([3, 99], { inStep: true }),
  'gather with a failure': openGather([98, 20, 7], { returnExceptions: true }),
  'gather of two': openGather([8, 30, 97], { need: 2 }),
};
