// The frames in the stack of a failed job.

import assert from 'node:assert/strict';
import { describe } from 'node:test';
import { receive, step } from 'runstate-cluster-sdk';
import { hideSdkFrames } from '../../dist/core/runtime/log.js';
import { describe as record } from '../../dist/durable/history/exceptions.js';
import { test } from './scene.js';

const SDK_FRAME = /dist[\\/]runstate\.js|node:internal[\\/]async_local_storage/;

function parsePage() {
  throw new AggregateError([new TypeError('no title')], 'no page', { cause: new RangeError('empty') });
}

describe('a stack', () => {
  test("has only the user's frames, also in causes and members", async (scene) => {
    await scene.run(step(parsePage, { name: 'parse' }), { attempts: 1 });
    const { traceback } = await scene.job.result().catch((error) => error);
    const logged = scene.server.warnings.join('\n');
    for (const text of [traceback, logged, JSON.stringify(await scene.bodies())]) {
      assert.match(text, /RangeError: empty.*at .*parsePage/s);
      assert.doesNotMatch(text, SDK_FRAME);
    }
  });

  test('loses the frames of the SDK if it has refused a call, and keeps them after an internal fault', async () => {
    const refusal = await receive('ok').catch((error) => error);
    const fault = await Promise.try(record, new Error(), null).catch((error) => error);
    hideSdkFrames(new AggregateError([refusal, fault]));
    assert.match(refusal.stack, /^ConfigError: .*\n +at .*stacks\.test\.js/);
    assert.match(fault.stack, SDK_FRAME);
  });
});
