// Replay an exported job without a cluster.

import assert from 'node:assert/strict';
import { mkdtemp, mkdtempDisposable, rm } from 'node:fs/promises';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { ask, context, Meter, receive, Runstate, step, testing, use } from 'runstate-cluster-sdk';
import { LARGE, MemoryStore } from '../support/memory-store.js';
import { STUCK, test } from './scene.js';

const KEPT = { isAgent: true, keepHistory: '7d' };
const CHAT = 'http://provider.test/v1/chat/completions';

/** Runs a job, and returns the path of its file. */
async function exported(scene, t, agent, input = 'ticket') {
  const folder = await mkdtemp(join(tmpdir(), 'replay-'));
  t.after(() => rm(folder, { recursive: true }));
  scene.job = await agent.send(input);
  await scene.finish();
  await scene.job.export(join(folder, 'job.json'));
  return join(folder, 'job.json');
}

const reasons = ({ missing }) => missing.map(({ reason }) => reason);

test('a replay needs no cluster, and returns what the provider was sent', async (scene, t) => {
  const sent = [];
  const provide = async (_, { body }) => {
    const message = { role: 'assistant', content: `reply ${sent.push(JSON.parse(body))}` };
    return Response.json({ choices: [{ message }], usage: { prompt_tokens: 5, completion_tokens: 5 } });
  };
  const deploy = (rs) => {
    const meter = new Meter('llm', { rpm: 100_000, runstate: rs, fetch: provide });
    const writer = rs.agent('writer', (text) => `${text} written`);
    const lookUp = rs.once(() => scene.effects.push('look up') && `found ${LARGE}`, { name: 'lookUp' });
    const publish = rs.once((text) => scene.effects.push('publish') && text, { name: 'publish' });
    const load = step(() => scene.effects.push('load') && LARGE, { name: 'load' });
    const chat = async (content) => {
      const body = JSON.stringify({ model: 'gpt-4o', messages: [{ role: 'user', content }] });
      return (await (await meter.fetch(CHAT, { method: 'POST', body })).json()).choices[0].message.content;
    };
    const handle = async (ticket) => {
      const facts = [await lookUp(), await load(), await writer(ticket), ...(await writer.gather(['a', LARGE]))];
      await rs.emit('loaded');
      const reply = await chat(await chat(facts.map((fact) => String(fact).length).join()));
      return [await publish(reply), context().jobId];
    };
    return rs.agent('tickets', handle, { keepHistory: '7d' });
  };
  scene.rs = scene.server.client({ payloadStore: new MemoryStore() });
  const path = await exported(scene, t, deploy(scene.rs), LARGE);
  const { result, error, requests, missing } = await testing.replay(deploy(new Runstate()), path);
  assert.deepEqual([result, error, missing], [['reply 2', scene.job.id], undefined, []]);
  assert.deepEqual(
    requests.map(({ body }) => body),
    sent,
  );
  assert.deepEqual([sent.length, scene.effects], [2, ['look up', 'load', 'publish']]);
});

test('the fork of a customer is replayed with its answers, messages and sleeps', async (scene) => {
  const program = async () => {
    const facts = [await receive('order'), await ask('Refund?'), context().run.key];
    await scene.rs.sleep('cool off', 0);
    return scene.ask(await scene.ask('draft', facts.join()));
  };
  const agent = await use(scene.rs.child(undefined, { key: 'acme' }), () => scene.start(program, KEPT));
  await scene.job.send('order', 17);
  await scene.pause();
  await (await scene.job.questions())[0].answer(true);
  await scene.finish();
  scene.job = await scene.job.fork({ fromStep: (await scene.job.steps()).at(-1).number, keepAnswers: true });
  assert.equal(await scene.finish(), 'draft-1-3');
  await using folder = await mkdtempDisposable(join(tmpdir(), 'replay-'));
  const path = join(folder.path, 'job.json');
  await scene.job.export(path);
  const { result, requests, missing } = await testing.replay(agent, path);
  assert.deepEqual([result, missing, requests[0].body.messages[1].content], ['draft-1-3', [], '17,true,acme']);
});

test('an edited prompt fails with the new text, and is never shown as sent', async (scene, t) => {
  let system = 'draft briefly';
  let user = 'the ticket';
  const program = async () => {
    await scene.ask('plan', 'first');
    await scene.act('check');
    return scene.ask(system, user);
  };
  const agent = scene.define(program, { ...KEPT, ...STUCK });
  const path = await exported(scene, t, agent);
  system = 'draft at length';
  await assert.rejects(testing.replay(agent, path), /\(record 4\) has the same messages.*draft at length/s);

  const allowed = await testing.replay(agent, path, { strict: false });
  assert.deepEqual([allowed.result, allowed.requests.length, reasons(allowed)], ['draft-2', 1, ['changed']]);
  assert.equal(allowed.missing[0].unverifiedBody.messages[0].content, system);

  user = 'another ticket';
  const difference = /DivergedError.*\(record 4\).*differs in: message 1 \(user\).*another ticket/s;
  await assert.rejects(testing.replay(agent, path, { strict: false }), difference);
  assert.deepEqual([scene.paid, scene.effects], [[2, 0], ['check']]);
});

test('the calls that a replay cannot prove are missing', async (scene, t) => {
  const broken = new Meter('llm', { rpm: 100_000, runstate: scene.rs, fetch: () => Promise.reject(new TypeError()) });
  const research = step(() => scene.effects.push('research') && scene.ask('research'), { name: 'research' });
  const program = async () => {
    await broken.fetch(CHAT, { method: 'POST', body: '{"model":"gpt-4o","messages":[]}' }).catch(() => {});
    await research();
    const reply = await scene.ask('draft');
    if (scene.firstTime('parse')) throw new RangeError(reply);
    return reply;
  };
  const agent = scene.define(program, KEPT);
  const replayed = await testing.replay(agent, await exported(scene, t, agent));
  assert.deepEqual([replayed.result, replayed.requests.length], ['draft-3', 1]);
  assert.deepEqual([reasons(replayed), scene.effects], [['unanswered', 'in_step', 'discarded'], ['research']]);
});

test('a failed job is replayed up to its last record, and its unfinished step does not run', async (scene, t) => {
  const send = async () => {
    await scene.act('inner');
    scene.effects.push('email');
    throw new RangeError('bounced');
  };
  const notify = step(send, { name: 'notify' });
  const agent = scene.define(async () => notify(await scene.ask('draft')), { ...KEPT, attempts: 1 });
  const path = await exported(scene, t, agent);
  const { result, error, requests } = await testing.replay(agent, path);
  assert.deepEqual([result, requests.length, scene.effects], [undefined, 1, ['inner', 'email']]);
  assert.match(error, /step 'notify'/);
  await assert.rejects(testing.replay(scene.rs.agent('other', notify), path), /not of 'other'/);
  await assert.rejects(testing.replay(send, path), /needs an agent/);
});
