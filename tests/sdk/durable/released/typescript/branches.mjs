// Scenarios of errors and questions beside parallel branches, and of branches that share a limiter.

import { ask as askPerson, callThrough, NonRetryableError, step, TaskFailedError } from 'runstate-cluster-sdk';
import { failed } from './agents.mjs';
import { ask } from './models.mjs';
import { act, client, effect, PHASE, REPORT, resultOf, scenario, stop, waitState, waitUntil } from './scenario.mjs';

function chargeFor(order) {
  if (PHASE === 'park') throw new NonRetryableError(effect(`no bank for ${order}`));
  return effect(`charge ${order}`);
}

export const charge = step(chargeFor, { name: 'charge' });

/** A step has started after the error without depending on it, so the retry charges again. */
async function passingError() {
  const errors = [];
  async function pack() {
    await act('wrap the lamp'); // the SDK knows of branches only if their calls overlap
    if (PHASE === 'park') await waitUntil(() => errors.length > 0);
    return act('pack the lamp');
  }
  const results = await Promise.all([charge('the lamp').catch((error) => errors.push(error)), pack()]);
  if (errors.length > 0) throw errors[0];
  return results;
}

/** Each retry finds out that the undo step depends on the error, which takes a restart. */
export async function neededError(order) {
  effect(`begin with ${order} in ${PHASE}`);
  await Promise.all([act(`hold ${order}`), act(`label ${order}`)]);
  try {
    return await charge(order);
  } catch (error) {
    await act(`release ${order}`);
    throw error;
  }
}

export async function failTwice(job) {
  await waitState(job, 'failed');
  await waitState(await job.retry(), 'failed');
}

async function retryInVain(job) {
  try {
    return await resultOf(await job.retry());
  } catch (error) {
    if (!(error instanceof TaskFailedError)) throw error;
    return ['is final', error.message.includes('no bank for the desk (park)')];
  }
}

/** The question ends with the step around it. */
async function withdrawnQuestion() {
  const answers = [];
  function notify(asked) {
    REPORT.jobs['question to withdraw'] = asked.id;
  }
  async function checkStock() {
    await waitUntil(() => REPORT.jobs['question to withdraw']);
    throw new RangeError(effect('out of stock'));
  }
  const confirm = async () => answers.push(await askPerson('Ship it?', { notify }));
  const order = () => Promise.all([confirm(), step(checkStock, { name: 'checkStock' })()]);
  try {
    await step(order, { name: 'order' })();
  } catch (error) {
    if (!(error instanceof RangeError)) throw error;
  }
  await act('cancel the order');
  return answers;
}

async function describeWithdrawal(job) {
  const result = await resultOf(job);
  const question = await client.question(REPORT.jobs['question to withdraw']);
  return [result, question.state];
}

let lastTask = Promise.resolve();

/** Runs work in the limiter, and reports whether it has taken a slot. */
function limited(label, work) {
  function enqueue(task) {
    effect(`slot for ${label}`);
    lastTask = lastTask.then(task);
    return lastTask;
  }
  return callThrough(enqueue, work);
}

/** Only the work that has a call left takes a slot in the replay. */
async function sharedLimiter() {
  const translate = async (to) => [await ask(`translate to ${to}`), await act(`file the text in ${to}`)];
  const printTexts = async () => [await act('lay out the texts'), await stop(), await act('print the texts')];
  const texts = await Promise.all(['Dutch', 'Thai'].map((each) => limited(each, () => translate(each))));
  return [texts, await limited(`printing in ${PHASE}`, printTexts)];
}

export default {
  'passing error': failed(passingError, { queue: 'agents' }),
  'needed error': scenario({
    pause: () => neededError('the desk'),
    inStep: false,
    queue: 'impatient',
    park: failTwice,
    finish: retryInVain,
  }),
  'withdrawn question': scenario({
    before: withdrawnQuestion,
    inStep: false,
    queue: 'kept',
    finish: describeWithdrawal,
  }),
  'shared limiter': scenario({ pause: sharedLimiter, inStep: false, queue: 'agents' }),
};
