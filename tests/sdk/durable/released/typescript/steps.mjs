// Scenarios of steps: their identities, results, errors and keys.

import { createHash, randomBytes } from 'node:crypto';
import { context, NonRetryableError, step } from 'runstate-cluster-sdk';
import { ask } from './models.mjs';
import { act, approval, approved, describe, effect, PHASE, REPORT, resultOf, scenario, stop } from './scenario.mjs';

export class Declined extends Error {
  code = 51;
}

/** No step restores this class, so only the record says that `nonRetryable` lists the error. */
export class Blocked extends Error {}

async function argumentsAndResults() {
  const typed = step((order, details) => ({ order, details, note: effect('typed') }), { name: 'refund' });
  const keyed = step(() => effect('keyed'), { name: 'lookup', key: (order) => `order ${order}` });
  const silent = step(() => void effect('silent'), { name: 'silent' });
  return [
    await typed(2n ** 63n, { amount: '0.0004', to: 'Zoë 😀', items: [1, 1e-7, null, true] }),
    await keyed(17, PHASE),
    typeof (await silent()),
    await act('twice'),
    await act('twice'),
  ];
}

async function failedSteps() {
  const errors = {
    own: new Declined('declined', { cause: new RangeError('over the limit') }),
    several: new AggregateError([new TypeError('first')], 'all failed'),
    sdk: new NonRetryableError('never'),
    value: { reason: 'not an error' },
  };
  const fail = step((kind) => (effect(`failure ${kind}`), Promise.reject(errors[kind])), {
    name: 'fail',
    errors: [Declined],
  });
  const askUntilGood = async () => {
    const reply = await ask('discarded reply');
    if (REPORT.effects.filter((each) => each === 'discarded reply').length === 1) throw new Error('a bad reply');
    return reply;
  };
  const seen = [await step(askUntilGood, { name: 'flaky', attempts: 2, backoff: 0 })()];
  for (const kind of Object.keys(errors)) seen.push(await fail(kind).catch(describe));
  return seen;
}

function nestedAndParallelSteps() {
  const research = step(
    async (topic) => [
      await ask(`research ${topic}`),
      await Promise.all([act(`search ${topic}`), act(`read ${topic}`)]),
    ],
    { name: 'research' },
  );
  const branch = async (topic) => [await research(topic), await ask(`review ${topic}`), await act(`publish ${topic}`)];
  return Promise.all([branch('rivers'), branch('lakes')]);
}

async function largeStep() {
  // This takes two parts, even when it is compressed.
  const download = step(() => (effect('download'), randomBytes(46_000).toString('base64')), { name: 'download' });
  const text = await download();
  return createHash('sha256').update(text).digest('hex');
}

async function stopInNestedStep() {
  const pay = step(
    async ({ pauses }) => {
      if (pauses) {
        REPORT.keys['second of two equal steps'] = context().key;
        await stop();
      }
      return context().key;
    },
    { name: 'pay', key: () => 'order 17' },
  );
  return [await pay({ pauses: false }), await pay({ pauses: true })];
}

async function throwAfterApproval() {
  const charge = step(() => Promise.reject(new Blocked(effect('card blocked'))), { name: 'charge' });
  try {
    await charge();
  } catch (error) {
    await approval();
    throw error;
  }
}

async function expectFinalError(job) {
  try {
    await resultOf(job);
  } catch (error) {
    if (!error.message.includes('card blocked (park)')) throw error;
  }
  const { state, attempt } = await job.status();
  return { state, attempt };
}

/** The first attempt leaves a copy of the step's error, which is for readers, and a discarded model call. */
function discardedRecords() {
  async function upload() {
    if (context().attempt === 1) {
      await ask('name the upload');
      throw new Error('a bad name');
    }
    return [await stop(), effect('upload')];
  }
  return step(upload, { name: 'upload' })();
}

async function describeSteps(job) {
  return [await resultOf(job), (await job.steps()).map(({ kind, name, state }) => [kind, name, state])];
}

export default {
  'arguments and results': scenario({ before: argumentsAndResults }),
  'failed steps': scenario({ before: failedSteps }),
  'nested and parallel steps': scenario({ before: nestedAndParallelSteps }),
  'large step': scenario({ before: largeStep }),
  'discarded records': scenario({ pause: discardedRecords, inStep: false, queue: 'kept', finish: describeSteps }),
  'nested key': scenario({ pause: stopInNestedStep }),
  'final error': approved({ pause: throwAfterApproval, inStep: false, finish: expectFinalError }),
};
