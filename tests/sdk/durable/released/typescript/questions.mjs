// Scenarios of questions, and of answers that name their wait.

import { ask, context, step } from 'runstate-cluster-sdk';
import {
  act,
  approval,
  effect,
  PHASE,
  queue,
  REPORT,
  resultOf,
  scenario,
  stop,
  waitDelayed,
  waitState,
  waitStopped,
  waitUntil,
} from './scenario.mjs';

const answered = new Set(); // job IDs

async function openQuestions(job, count = 1) {
  await waitUntil(async () => (await job.questions()).length === count);
  return job.questions();
}

export async function answer(job, data = 'approved') {
  const [asked] = await openQuestions(job);
  await asked.answer(data, { by: 'ann' });
}

/** Returns the job's result, and what its history shows of its waits. */
async function describeQuestions(job) {
  const result = await resultOf(job);
  const waits = (await job.steps({ content: true })).filter(({ kind }) => kind === 'wait');
  return [result, waits.map(({ content, answeredBy }) => [content.question, content.result, answeredBy])];
}

async function answerAndFinish(job) {
  await answer(job);
  return resultOf(job);
}

function notifiedQuestion() {
  const notify = (asked) => effect(`mail about ${asked.data.text}`);
  return ask({ text: 'Refund 0.5 €?', order: 2n ** 63n, share: 1e-7 }, { timeout: '3d', notify });
}

async function endedQuestions() {
  return [await ask('Go on?'), await ask('Go on?'), await ask('Anybody there?', { timeout: 0 })];
}

async function answerTwice(job) {
  await answer(job, { text: 'Zoë 😀' });
  await answer(job, false);
  await waitStopped(job);
}

function parallelQuestions() {
  const book = step(async (what) => act(`book ${what}: ${await ask(`Book ${what}?`)}`), { name: 'book' });
  return Promise.all([book('flight'), book('hotel')]);
}

async function answerHotel(job) {
  const questions = await openQuestions(job, 2);
  await questions.find(({ data }) => data === 'Book hotel?').answer('yes');
  await waitUntil(() => REPORT.effects.includes('book hotel: yes'));
  await waitDelayed(job);
}

/** The second worker calls `notify` again, with the same question and key. */
function unfinishedNotification() {
  async function notify(asked) {
    REPORT.keys.notification = context().key;
    REPORT.saw.notification = [asked.id, asked.step, asked.since, asked.until];
    await stop();
  }
  return ask('Publish?', { timeout: '3d', notify });
}

async function answerAfterNotification(job) {
  await waitStopped(job);
  return answerAndFinish(job);
}

/** The answer is in time, but is read after the deadline. The second worker must not call `notify`. */
function obsoleteNotification() {
  async function notify() {
    effect('mail about the deletion');
    await stop();
  }
  return ask('Delete?', { timeout: '10m', notify });
}

async function answerDuringNotification(job) {
  await waitStopped(job);
  await answer(job);
}

async function unreadAnswer() {
  if (answered.has(context().jobId)) await stop(); // so that the second worker reads the answer
  return approval();
}

const approvers = queue('approvers', unreadAnswer, { durable: true });

async function answerListedWait() {
  await waitUntil(async () => (await approvers.waiting()).length === 1);
  const [waiting] = await approvers.waiting();
  answered.add(waiting.job.id);
  await waiting.answer('approved', { by: 'ann' });
  await waitStopped(waiting.job);
}

const buy = async (item) => [await act(`quote ${item}`), await ask(`Buy ${item}?`)];
const buyers = queue('buyers', buy, { verb: 'agent' });

export async function waitAskingChild(lead) {
  const [asked] = await openQuestions(lead);
  await waitDelayed(asked.job);
  await waitDelayed(lead);
}

async function cancelAskingChild(lead) {
  await waitAskingChild(lead);
  const [asked] = await lead.questions();
  await lead.cancel();
  await waitState(asked.job, 'cancelled');
}

/** The retry does not resume the first worker's sub-agent, so its question must stay closed. */
async function discardAskingChild(lead) {
  const retried = await lead.retry({ fromStep: 1 });
  await waitUntil(async () => (await retried.questions()).some(({ data }) => data === 'Buy glue in resume?'));
  const open = (await buyers.questions()).map(({ data }) => data).filter((text) => text.includes('glue'));
  return [open, await answerAndFinish(retried)];
}

export default {
  'open question': scenario({ pause: notifiedQuestion, park: waitDelayed, finish: answerAndFinish }),
  'ended questions': scenario({
    before: endedQuestions,
    queue: 'versioned',
    park: answerTwice,
    finish: describeQuestions,
  }),
  // This deadline passes between the workers.
  'expired question': scenario({ pause: () => ask('Renew?', { timeout: '10m' }), inStep: false, park: waitDelayed }),
  'parallel questions': scenario({
    pause: parallelQuestions,
    inStep: false,
    queue: 'agents',
    park: answerHotel,
    finish: answerAndFinish,
  }),
  'unfinished notification': scenario({
    pause: unfinishedNotification,
    inStep: false,
    finish: answerAfterNotification,
  }),
  'obsolete notification': scenario({ pause: obsoleteNotification, inStep: false, park: answerDuringNotification }),
  'unread answer to a wait': scenario({ pause: () => approvers('contract'), inStep: false, park: answerListedWait }),
  "sub-agent's question": scenario({
    pause: () => buyers.gather(['paper']),
    inStep: false,
    queue: 'agents',
    park: waitAskingChild,
    finish: answerAndFinish,
  }),
  'cancelled question': scenario({
    pause: () => buyers.gather(['ink']),
    inStep: false,
    queue: 'agents',
    park: cancelAskingChild,
    finish: async (lead) => answerAndFinish(await lead.retry()),
  }),
  'discarded sub-agent': scenario({
    pause: () => buyers.gather([`glue in ${PHASE}`]),
    inStep: false,
    queue: 'agents',
    park: cancelAskingChild,
    finish: discardAskingChild,
  }),
};
