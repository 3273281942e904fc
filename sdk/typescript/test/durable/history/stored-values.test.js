// Large results of steps and large messages go through the payload store, whose failures never reach a handler.

import assert from 'node:assert/strict';
import { ask, receive, receiveAny, step } from 'runstate-cluster-sdk';
import { routines } from '../../../dist/durable/state/routines.js';
import { LARGE, MemoryStore } from '../../support/memory-store.js';
import { eventually } from '../../support/server.js';
import { STUCK, test } from '../scene.js';

const DIGEST = { sha256: 'ab'.repeat(32), bytes: 100_000 };

const echo = step((text) => text, { name: 'echo' });
const browse = step(async () => [(await echo(LARGE)) === LARGE, await receive('ok')], { name: 'browse' });
const catchingAll = () => browse().catch(String);

function useStore(scene) {
  const payloadStore = new MemoryStore();
  scene.rs = scene.server.client({ payloadStore });
  return payloadStore;
}

for (const [extra, objects] of [
  ['', 0],
  ['x', 1],
]) {
  test(`a job stores ${objects} results of ${65_536 + extra.length} bytes`, async (scene) => {
    const store = useStore(scene);
    const text = 'é'.repeat(32_767) + extra;
    assert.equal(await scene.runTwice(() => echo(text)), text);
    assert.equal(store.objects.size, objects);
  });
}

test('every wait gets a large message, and steps shows it', async (scene) => {
  useStore(scene);
  const program = async () => [await receive('a'), (await receiveAny(['b', 'c'])).data, await ask('More?')];
  const messages = [LARGE, [LARGE], { id: 2n ** 63n, text: LARGE }];
  const queue = await scene.start(program, { keepHistory: '1h' });
  await scene.job.send('a', messages[0]);
  await scene.pause();
  await (await queue.waiting())[0].answer(messages[1], { topic: 'c' });
  await scene.pause();
  await (await scene.job.questions())[0].answer(messages[2]);
  assert.deepEqual(await scene.finish(), messages);
  assert.deepEqual(
    (await scene.job.steps({ content: true })).map(({ content }) => content.result),
    messages,
  );
});

test('small messages are sent as they are, and none passes for a reference', async (scene) => {
  useStore(scene);
  const plain = ['é'.repeat(32_767), { '$runstate.payload': DIGEST }, { '$runstate.payload': { inline: 1 } }];
  const messages = [...plain, { '$runstate.message': DIGEST }];
  await scene.start(() => Promise.all(messages.map((_, index) => receive(`topic ${index}`))));
  for (const [index, message] of messages.entries()) await scene.job.send(`topic ${index}`, message);
  const history = await scene.server.http('GET', `/tasks/${scene.job.id}/steps?bodies=true`);
  assert.deepEqual(
    history.messages.slice(0, -1).map(({ data }) => data),
    plain,
  );
  assert.deepEqual(await scene.finish(), messages);
});

test('a job waits through an outage at every use, and replays without the store', async (scene) => {
  const store = useStore(scene);
  const child = scene.rs.queue('child', (text) => `${text}!`);
  const calls = [
    () => scene.act(LARGE),
    () => scene.job.send('note', LARGE),
    () => receive('note'),
    () => child(LARGE),
    () => child.gather([`${LARGE}.`]),
  ];
  const program = async () => {
    const results = [];
    for (const call of calls) {
      store.outage = 2;
      results.push(await call());
    }
    store.outage = 2; // for the reads before the replay
    return results;
  };
  assert.deepEqual(await scene.runTwice(program), [`did ${LARGE}`, undefined, LARGE, `${LARGE}!`, [`${LARGE}.!`]]);
  assert.deepEqual([scene.effects.length, store.failed], [1, 12]);
});

test('a slow read does not reorder parallel branches', async (scene) => {
  const store = useStore(scene);
  const program = async () => {
    const order = [];
    const small = step(() => eventually(() => order.length), { name: 'small' });
    await Promise.all([small().then(() => order.push('small')), echo(LARGE).then(() => order.push('large'))]);
    store.outage = 5;
    return order;
  };
  assert.deepEqual(await scene.runTwice(program), ['large', 'small']);
});

test('a job does not sleep through a message whose read outlasts a pause', async (scene) => {
  const store = useStore(scene);
  const program = () => {
    routines.getStore().execution.end.closed.addEventListener('abort', () => (store.outage = 0));
    return Promise.all([receive('chat').then((text) => scene.act(text.length)), receive('ok')]);
  };
  await scene.start(program, STUCK);
  await scene.job.send('chat', LARGE);
  store.outage = Infinity;
  scene.serve({}, scene.rs);
  await eventually(() => scene.effects.length);
  assert.deepEqual(scene.effects, [LARGE.length]);
});

test('a missing object fails the job, and a retry resumes after its restore', async (scene) => {
  const store = useStore(scene);
  const content = async () => (await scene.job.steps({ content: true }))[1].content;
  await scene.start(catchingAll);
  await scene.pause();
  assert.equal((await content()).result, LARGE);
  assert.equal((await scene.rs.checkReplay({ progress: false })).passed, 1);
  const backup = store.objects;
  store.objects = new Map();
  assert.match((await content()).omitted, /it does not exist/);
  assert.match((await scene.rs.checkReplay({ progress: false })).unchecked[0].cause, /it does not exist/);
  await scene.job.send('ok', 'yes');
  assert.match(await scene.finish(), /^failed: NotFoundError: failed to read \w{64}\.json .* it does not exist/);
  store.objects = backup;
  await scene.job.retry();
  assert.deepEqual(await scene.finish(), [true, 'yes']);
});

test('a process without a store neither sends nor receives a large message', async (scene) => {
  const storeless = scene.rs;
  await scene.start(catchingAll);
  await assert.rejects(scene.job.send('ok', LARGE), /ResultTooLargeError: .*the message.*payloadStore/);
  await assert.rejects(scene.job.send('ok', { '$runstate.message': DIGEST }), /Put it inside another object/);
  useStore(scene);
  await scene.start(catchingAll);
  await scene.job.send('ok', LARGE);
  const worker = scene.serve({}, storeless);
  await assert.rejects(scene.job.result(), /this process has none/);
  await worker.stop();
  await scene.job.retry();
  assert.deepEqual(await scene.finish(), [true, LARGE]);
});

for (const [text, advice] of [
  [LARGE, /history, set a payload store/],
  ['small', /several jobs\.$/],
]) {
  test(`the advice for a full history matches ${advice}`, async (scene) => {
    const program = async () => {
      await echo(text);
      routines.getStore().execution.store.requireRoom(1, 16 << 20);
    };
    assert.match(await scene.run(program), advice);
  });
}
