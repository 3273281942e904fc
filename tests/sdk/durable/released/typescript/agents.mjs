// Scenarios of jobs that began under `runstate.agent`, whose rules format 5 has added.

import { BudgetExceededError, context, NonRetryableError, step, TaskFailedError } from 'runstate-cluster-sdk';
import { ask, openStream } from './models.mjs';
import {
  act,
  approval,
  client,
  effect,
  PHASE,
  queue,
  resultOf,
  scenario,
  stop,
  waitDelayed,
  waitState,
  waitUntil,
} from './scenario.mjs';
import { analysts, resultOrTimeout } from './subagents.mjs';

const research = async (topic) => [await act(`${topic}: notes`), await approval()];
const researchers = queue('researchers', research, { verb: 'agent' });

async function waitResearchers(lead) {
  await waitUntil(async () => (await researchers.waiting()).length === 2);
  await waitDelayed(lead);
}

async function approveResearchers(lead) {
  for (const { job } of await researchers.waiting()) await job.send('approval', 'approved');
  return resultOf(lead);
}

/** A replay may return the recorded pieces as one. */
export async function closedStream() {
  const pieces = (await openStream('endless stream')).body.getReader();
  const text = Buffer.from((await pieces.read()).value).toString();
  await pieces.cancel();
  return [text.split('\n')[0], await act('stop generating')];
}

/** A step has followed the timeout, so the next attempt does not get the late result. */
async function timeoutBeforeError() {
  const job = await analysts.send('too late');
  const first = await resultOrTimeout(job, 0.05);
  await act('go on without it');
  await job.send('approval', 'approved');
  await job.result();
  await stop();
  if (context().attempt < 3) throw new Error('outage'); // the first worker's death has used one
  return first;
}

/** The attempt that resumes it fails, instead of returning the model's error. */
async function hiddenModelError() {
  await act('prepare');
  await stop();
  const [status] = await ask(context().attempt < 3 ? 'status 503' : 'recovered');
  return status;
}

export const checks = queue('checks', (name) => {
  if (name.startsWith('bad') && PHASE === 'park') throw new NonRetryableError(effect(`reject ${name}`));
  return effect(`accept ${name}`);
});

function audit(name) {
  if (name.startsWith('bad')) throw new NonRetryableError(effect(`reject ${name}`));
  return effect(`accept ${name}`);
}

const audits = queue('audits', audit, { verb: 'agent' });

async function failedGather() {
  try {
    return await audits.gather(['good books', 'bad books']);
  } catch (error) {
    if (!(error instanceof TaskFailedError)) throw error;
    return act('escalate the audit');
  }
}

/** A retry does not reopen the child, whose failure has been handled. */
async function handledFailure() {
  const outcome = await checks('bad address').catch(() => 'no address');
  await act('go on with the order');
  if (PHASE === 'park') throw new NonRetryableError('outage');
  return outcome;
}

/** Another branch's step follows the failure, so only the note that it was thrown lets the retry reopen the child. */
async function raisedFailure() {
  const outcome = checks('bad card');
  await Promise.allSettled([act('open the log'), PHASE === 'park' && outcome]);
  await act('log the check');
  return outcome;
}

/** A step has followed the failure, so the retry does not reopen the child. */
async function cleanedUpFailure() {
  try {
    return await checks('bad seat');
  } finally {
    await act('release the seat');
  }
}

async function retryToFailure(job) {
  await waitState(await job.retry(), 'failed');
  return 'is final';
}

const buyReport = client.budget('reports', (topic) => effect(`buy a report on ${topic}`), {
  reserve: 1,
  limit: 1,
  per: 'run',
});

/** The step that has caught the refusal has no result, so it runs again after the top-up. */
async function refusalInStep() {
  async function buyOrGiveUp(topic) {
    try {
      return await buyReport(topic);
    } catch (error) {
      if (!(error instanceof BudgetExceededError)) throw error;
      return 'no report';
    }
  }
  const report = step(buyOrGiveUp, { name: 'report' });
  return [await report('tides'), await report('winds')];
}

const retry = async (job) => resultOf(await job.retry());

async function topUpAndRetry(job) {
  await client.budgets.update('reports', { key: await client.runId(), limit: 2 });
  return retry(job);
}

/** Returns a scenario whose job fails under the first worker, and is retried under the second. */
export function failed(pause, fields) {
  const park = (job) => waitState(job, 'failed');
  return scenario({ pause, inStep: false, queue: 'former agents', park, finish: retry, ...fields });
}

export default {
  "agent's gather": scenario({
    pause: () => researchers.gather(['tides', 'winds']),
    inStep: false,
    queue: 'agents',
    park: waitResearchers,
    finish: approveResearchers,
  }),
  "agent's closed stream": scenario({ before: closedStream, queue: 'agents' }),
  "agent's timeout": scenario({ pause: timeoutBeforeError, inStep: false, queue: 'former agents' }),
  "agent's hidden model error": scenario({ pause: hiddenModelError, inStep: false, queue: 'former agents' }),
  "agent's failed gather": scenario({ before: failedGather, inStep: false, queue: 'agents' }),
  "agent's handled failure": failed(handledFailure),
  "agent's raised failure": failed(raisedFailure),
  "agent's cleaned-up failure": failed(cleanedUpFailure, { queue: 'agents', finish: retryToFailure }),
  "agent's refusal in a step": failed(refusalInStep, { queue: 'agents', finish: topUpAndRetry }),
};
