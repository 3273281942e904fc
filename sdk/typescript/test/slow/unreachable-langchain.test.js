// A copy of LangChain that lacks the SDK's hook. This needs a process in which no owners have overlapped yet.

import assert from 'node:assert/strict';
import { AsyncCaller } from '@langchain/core/utils/async_caller';
import { Meter, use } from 'runstate-cluster-sdk';
import { test } from '../durable/scene.js';
import { deferred, HANG_SECONDS } from '../support/server.js';

const REFUSAL = /cannot reach the copy of @langchain\/core/;

test('an unbound call of LangChain is refused only where it can have the context of another owner', async (s) => {
  const sent = [];
  const fetch = async (_, { body }) => {
    sent.push(JSON.parse(body).messages[0].content);
    return Response.json({ choices: [], usage: { prompt_tokens: 1, completion_tokens: 1 } });
  };
  const meter = new Meter('paid', { prices: { m: { input: 1, output: 1 } }, fetch, runstate: s.rs });
  const call = async (content) => {
    const body = JSON.stringify({ model: 'm', max_tokens: 1, messages: [{ role: 'user', content }] });
    const init = { method: 'POST', body, headers: { 'user-agent': 'langchainjs-openai/1.0.0' } };
    return (await meter.fetch('http://provider.test/v1/chat/completions', init)).text();
  };
  const [ann, bob] = ['ann', 'bob'].map((key) => s.rs.child('customer', { key }));

  await call('no owner');
  await use(ann, () => call('alone'));
  await use(bob, () => use(ann, () => call('nested')));
  await s.run(() => call('only job'));

  const finish = deferred();
  const open = use(ann, () => finish.promise.then(() => call('after an overlap')));
  assert.match(await call('beside an owner'), REFUSAL);
  await use(bob, () => new AsyncCaller({}).call(call, 'bound'));
  finish.resolve();
  assert.match(await open, REFUSAL);

  const job = await s.define(() => call('job'), { isAgent: true }).send();
  s.serve();
  await assert.rejects(job.result({ timeout: HANG_SECONDS }), REFUSAL);
  assert.deepEqual(sent, ['no owner', 'alone', 'nested', 'only job', 'bound']);
});
