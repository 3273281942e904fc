// The jobs that the first worker exports, and their replay without a cluster or a payload store.

import {
  ask as askPerson,
  context,
  jobStartedAt,
  NonRetryableError,
  receive,
  step,
  testing,
} from 'runstate-cluster-sdk';
import { catalog } from './facts.mjs';
import { digest, PADDING, scans } from './large-values.mjs';
import { ask } from './models.mjs';
import { answer } from './questions.mjs';
import { act, client, effect, queue, resultOf } from './scenario.mjs';
import { show } from './values.mjs';

const manual = client.once(catalog, { name: 'manual' });
const investigate = step(
  async () => [new Date(0), await ask('look into the ticket'), effect('attach the log') + PADDING],
  { name: 'investigate' },
);

/** This has something for each field of the file. */
async function solve() {
  return [
    [context().jobId, jobStartedAt().toISOString()],
    await ask('read the ticket'),
    digest(show(await investigate())),
    await Promise.all([ask('short stream for the ticket', { stream: true }), act('tag the ticket')]),
    [digest(await manual()), await client.emit('progress')],
    digest(await scans(`the attachment${PADDING}`)),
    digest(await scans.gather(['the first page', 'the second page'])),
    [digest(await receive('document')), await askPerson('Close it?')],
    await ask('answer the ticket'),
  ];
}

async function giveUp() {
  await ask('read the complaint');
  await act('forward the complaint');
  await ask('answer the complaint');
  throw new NonRetryableError('no answer');
}

function handle(ticket) {
  if (ticket === 'short') return act('greet the customer');
  return ticket === 'failed' ? giveUp() : solve();
}

const support = queue('support', handle, { verb: 'agent', keepHistory: '7d' });

/** Writes the files `WORKER.NAME.job`. */
export async function exportJobs() {
  const jobs = {
    short: await support.send('short'),
    failed: await support.send('failed'),
    solved: await support.send(`solved${PADDING}`),
  };
  await jobs.solved.send('document', `manual ${PADDING}`);
  await answer(jobs.solved);
  for (const [name, job] of Object.entries(jobs)) {
    await Promise.allSettled([resultOf(job)]);
    await job.export(`typescript.${name}.job`);
  }
}

export async function replay(file) {
  const { result = null, error, requests, missing } = await testing.replay(support, file);
  return {
    result,
    stopped: error !== undefined,
    requests: requests.map((each) => [each.step, each.model, each.body]),
    missing: missing.map((each) => [each.step ?? null, each.model, each.reason]),
  };
}
