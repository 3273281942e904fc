// Scenarios of jobs whose workers name their builds. Each build has a client of its own, as a process would.

import { ask, Runstate } from 'runstate-cluster-sdk';
import { charge, failTwice, neededError } from './branches.mjs';
import { answer } from './questions.mjs';
import {
  act,
  client,
  get,
  HANG_SECONDS,
  IMPATIENT,
  OPTIONS,
  REPLAY,
  resultOf,
  scenario,
  waitDelayed,
  waitStopped,
  waitUntil,
} from './scenario.mjs';

/** Returns the client of a build that has one queue. */
function deploy(build, name, handler, { leftovers = false, ...options } = {}) {
  const own = new Runstate({ run: 'released', timeout: HANG_SECONDS, build, leftovers });
  own.agent(name, handler, { ...OPTIONS, ...REPLAY, ...options });
  return own;
}

/** Both workers get the same job, because its key is the same. */
const send = (name) => client.agent(name, OPTIONS).send('the bed', { key: 'order-17' });

async function oldReturn(order) {
  return [await act(`look up ${order}`), await ask(`Take back ${order}?`), await act(`take back ${order}`)];
}

function newReturn() {
  throw new TypeError('no such tool');
}

async function decline() {
  const job = await send('returns');
  const controller = new AbortController();
  const old = deploy('old', 'returns', oldReturn).serve({ signal: controller.signal });
  await waitDelayed(job);
  controller.abort();
  await old;
  await answer(job);
  deploy('new', 'returns', newReturn).serve();
  await waitUntil(async () => (await get(`/tasks/${job.id}`)).declinedBy);
}

/** A worker for leftovers gets only a declined job. The check reads the build from the job's calls. */
async function finishLeftovers() {
  const { builds } = await deploy('newer', 'returns', newReturn).checkReplay();
  deploy('old', 'returns', oldReturn, { leftovers: true }).serve();
  return [builds, await resultOf(await send('returns'))];
}

async function fixedSale(order) {
  await Promise.all([act(`hold ${order}`), act(`label ${order}`)]);
  return Promise.all([charge(order), act(`release ${order}`)]);
}

async function keepError() {
  deploy('old', 'sales', neededError, IMPATIENT).serve();
  await failTwice(await send('sales'));
}

/** Only the old build has needed the error, so this one charges again. */
async function retryWithFix() {
  deploy('fix', 'sales', fixedSale).serve();
  return resultOf(await (await send('sales')).retry());
}

/** Returns a scenario whose functions use a job of their own. */
function beside(park, finish) {
  return scenario({
    inStep: false,
    park: (job) => waitStopped(job).then(park),
    finish: (job) => resultOf(job).then(finish),
  });
}

export default {
  'declined job': beside(decline, finishLeftovers),
  'error that another build has needed': beside(keepError, retryWithFix),
};
