// A job says what it has cost, and its steps show each paid call and its wait for a limit.

import assert from 'node:assert/strict';
import { context } from 'runstate-cluster-sdk';
import { connect, REPLY, REQUEST } from '../models.js';
import { test } from '../scene.js';

test('the steps of a job add up to its cost, with the replies that it could not use', async (scene) => {
  const post = connect(scene, () => Response.json(REPLY), { budget: '5' });
  const program = async () => {
    await (await post(REQUEST)).text();
    if (scene.paid[0] < 3) throw new Error('the reply is no JSON');
  };
  await scene.run(program, { attempts: 3, backoff: 0, keepHistory: '1d' });
  const steps = await scene.job.steps({ content: true });
  assert.deepEqual(
    steps.map(({ state, cost }) => `${state} ${cost}`),
    ['discarded 0.0026', 'discarded 0.0026', 'succeeded 0.0026'],
  );
  assert.deepEqual(steps[0].content, { omitted: 'it was discarded' });
  assert.equal(await scene.job.cost(), '0.0078');
});

test('a plain job costs the calls of its attempts and sub-agents, each once', async (scene) => {
  const budgets = { requests: { limit: '1', per: 'run' } };
  const post = connect(scene, () => Response.json(REPLY), { budget: '5', budgets });
  const members = scene.rs.queue('members', async () => (await post(REQUEST)).text());
  const lead = async () => {
    await (await post(REQUEST)).text();
    if (context().attempt === 1) throw new Error('the reply is no JSON');
    await members.gather([1, 2]);
  };
  const job = await scene.rs.queue('leads', lead, { backoff: 0 }).send(1);
  assert.equal(await job.cost(), '0');
  const worker = scene.serve({}, scene.rs);
  await job.result();
  await worker.stop();
  assert.deepEqual([await job.cost(), await job.steps()], ['0.0104', []]);
});

test('a wait for a limit is not the time of the model', async (scene) => {
  const times = [];
  const respond = async () => {
    times.push(performance.now());
    if (times.length === 1) await new Promise((resolve) => setTimeout(resolve, 100));
    times.push(performance.now());
    return Response.json(REPLY);
  };
  const post = connect(scene, respond, { concurrency: 1 });
  const call = async (content) => (await post({ ...REQUEST, messages: [{ role: 'user', content }] })).text();
  await scene.run(() => Promise.all([call('first'), call('second')]));
  const sinceSecondCall = (performance.now() - times[2]) / 1000;
  const [first, second] = await scene.job.steps();
  assert.ok(first.seconds >= 0.09 && second.waitedSeconds >= 0.09);
  assert.ok(second.seconds <= sinceSecondCall + 0.05);
});
