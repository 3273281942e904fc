// Scenarios of jobs that began under `runstate.agent`, whose histories have format 4.

import { ask as askPerson, context } from 'runstate-cluster-sdk';
import { ask, openStream } from './models.mjs';
import { act, approval, effect, queue, resultOf, scenario, stop, waitDelayed, waitUntil } from './scenario.mjs';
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
async function closedStream() {
  const pieces = (await openStream('endless stream')).body.getReader();
  const text = Buffer.from((await pieces.read()).value).toString();
  await pieces.cancel();
  return [text.split('\n')[0], await act('stop generating')];
}

/** A plain durable job would take the error for polling, and go on with the late result. */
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

/** A plain durable job would return the error in the attempt that resumes it. */
async function hiddenModelError() {
  await act('prepare');
  await stop();
  const [status] = await ask(context().attempt < 3 ? 'status 503' : 'recovered');
  return status;
}

function question() {
  const notify = (asked) => effect(`mail about ${asked.data.text}`);
  return askPerson({ text: 'Refund 0.5 €?' }, { timeout: '3d', notify });
}

async function answerQuestion(job) {
  const [asked] = await job.questions();
  await asked.answer('approved', { by: 'ann' });
  return resultOf(job);
}

export default {
  question: scenario({ pause: question, park: waitDelayed, finish: answerQuestion }),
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
};
