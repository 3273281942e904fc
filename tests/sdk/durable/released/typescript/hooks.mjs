// Scenarios of failure hooks, and of the retries that follow them.

import { ConflictError, context, NonRetryableError, step } from 'runstate-cluster-sdk';
import {
  act,
  approval,
  client,
  effect,
  get,
  OPTIONS,
  PHASE,
  REPLAY,
  REPORT,
  resultOf,
  scenario,
  stop,
  waitDelayed,
  waitState,
  waitUntil,
} from './scenario.mjs';

const MIDWAY = 'undo hook in progress';
const failures = {}; // by input
let isRefused = false;

function describe({ jobId, state, input, steps }) {
  return [jobId, state, input, steps.map((each) => [each.name, each.state, each.key, each.content.result])];
}

async function notify(failure) {
  await act(`apologize for ${failure.input}`);
  failures[failure.input] = [...describe(failure), failure.reason, failure.step];
}

async function undo(failure) {
  async function refund() {
    if (failure.input === MIDWAY) {
      REPORT.keys['refund of a hook'] = context().key;
      await stop();
      await waitUntil(() => isRefused);
    }
    return effect(`refund ${failure.input}`);
  }
  const reserved = failure.steps.filter(({ name }) => name === 'reserve');
  const released = await Promise.all(reserved.map(({ key }) => act(`release ${key}`)));
  if (failure.input === MIDWAY) REPORT.saw['undo hook'] = [describe(failure), released];
  await step(refund, { name: 'refund' })();
}

/** The first worker lacks the code of one hook, whose job therefore waits. */
export async function defineHooks(notified, undone) {
  undone.onFailure(undo, { undo: true, ...OPTIONS, ...REPLAY });
  if (PHASE !== 'park') notified.onFailure(notify, { undo: false, ...OPTIONS });
  else await client.setup({ queues: { notified: { attempts: OPTIONS.attempts, onFailure: 'notify' } } });
}

async function cancel(job) {
  await waitDelayed(job);
  await job.cancel();
  await waitState(job, 'cancelled');
}

/** This hook has undone nothing, so the retry keeps the history. */
async function retryAfterNotification(job) {
  await waitUntil(() => failures['pending hook']);
  const retried = await job.retry();
  await retried.send('approval', 'approved');
  return [failures['pending hook'], await resultOf(retried)];
}

const checkVisa = step(() => Promise.reject(new NonRetryableError(effect('no visa'))), { name: 'checkVisa' });

async function readFailure() {
  await waitUntil(() => failures["hook after a step's error"]);
  return failures["hook after a step's error"].at(-1);
}

const fare = client.once((trip) => effect(`fare to ${trip} in ${PHASE}`), { name: 'fare' });

/** The retry runs both steps again, with new keys, and the `once` function too. */
async function book(trip) {
  const reserve = step((what) => [effect(`reserve ${what} to ${trip} in ${PHASE}`), context().key], {
    name: 'reserve',
  });
  await fare(trip);
  const reserved = await Promise.all([reserve('a seat'), reserve('a room')]);
  if (PHASE === 'resume') return reserved.map(([text, key]) => [text, REPORT.jobs[`keys to ${trip}`].includes(key)]);
  REPORT.jobs[`keys to ${trip}`] = reserved.map(([, key]) => key);
  throw new NonRetryableError('sold out');
}

const rent = step(() => effect('rent a car'), { name: PHASE === 'park' ? 'rent a car' : 'hire a car' });

/** The history says that this step was defined outside the job, so the second worker knows that it lacks it. */
async function cancelWithoutUndo(job) {
  await cancel(job);
  await waitUntil(async () => (await get(`/tasks/${job.id}`)).hook?.failed);
  return 'is not undone';
}

const waitUndone = (job) => waitUntil(async () => (await get(`/tasks/${job.id}/steps`)).undone);
const waitRefunding = () => waitUntil(() => REPORT.keys['refund of a hook']);

async function startOver(job) {
  await waitUndone(job);
  return resultOf(await job.retry());
}

async function startOverAfterRefusal(job) {
  let refusal = null;
  try {
    await job.retry();
  } catch (error) {
    if (!(error instanceof ConflictError)) throw error;
    refusal = error.details.reason;
  }
  isRefused = true;
  return [refusal, await startOver(job)];
}

const undone = (trip, park, finish) =>
  scenario({ pause: () => book(trip), inStep: false, queue: 'undone', park, finish });

export default {
  'pending hook': scenario({ pause: approval, queue: 'notified', park: cancel, finish: retryAfterNotification }),
  [MIDWAY]: undone('Oslo', waitRefunding, startOverAfterRefusal),
  'finished undo hook': undone('Lima', waitUndone, startOver),
  "hook after a step's error": scenario({
    pause: checkVisa,
    inStep: false,
    queue: 'notified',
    park: (job) => waitState(job, 'failed'),
    finish: readFailure,
  }),
  'renamed step': scenario({
    pause: async () => [await rent(), await approval()],
    inStep: false,
    queue: 'undone',
    park: waitDelayed,
    finish: cancelWithoutUndo,
  }),
};
