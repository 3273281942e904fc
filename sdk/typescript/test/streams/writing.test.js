// How pieces reach the cluster: in shared batches, with records, and within its limits.

import assert from 'node:assert/strict';
import { part } from 'runstate-cluster-sdk';
import { currentJob } from '../../dist/core/work/job-context.js';
import { Space } from '../../dist/core/session/space.js';
import { streamOf } from '../durable/models.js';
import { test } from '../durable/scene.js';
import { json } from '../support/proxy.js';
import { deferred, eventually, range } from '../support/server.js';
import { delta, END, pageOf, readPage, runAgent, speaker, startAgent } from './pages.js';

/** Makes the scene's client use a proxy, and returns that. */
async function useProxy(scene) {
  const { proxy, client } = await scene.proxied();
  scene.rs = client;
  return proxy;
}

const isAppend = ({ path }) => path.endsWith('/streams/append');

for (const [name, fault] of Object.entries({
  'are refused': json(403, { error: { code: 'FORBIDDEN', message: 'a proxy does not know this route' } }),
  'are shed': json(429, { error: { code: 'SERVICE_RATE_LIMITED', message: 'overloaded' } }),
  'lose their responses': 'lose-response',
  'never return': 'hang',
})) {
  test(`has the exact text although batches ${name}`, async (s) => {
    const proxy = await useProxy(s);
    proxy.fault = (request) => (isAppend(request) ? fault : undefined);
    const failed = () => eventually(() => proxy.requests.some(isAppend));
    const say = speaker(s, () => streamOf(delta('One '), failed(), delta('two.'), ...END));
    const pieces = await runAgent(s, async () => {
      await say('Count');
      part('status', (write) => write('Done'));
    });
    assert.deepEqual(pageOf(pieces), ['One two.', 'Done']);
    assert.equal(s.warned('arrives only with each'), Number(fault.status === 403));
  });
}

test('sends the pieces of all jobs in one batch, outside their contexts', async (s, t) => {
  const call = Space.prototype.call;
  const batches = [];
  t.mock.method(Space.prototype, 'call', function (route, request) {
    if (route === 'POST /streams/append') batches.push({ writes: request.body.writes, job: currentJob() });
    return call.call(this, route, request);
  });
  const started = deferred();
  const hasText = ({ stream }) => stream.pieces.length > 0;
  let running = 0;
  const greet = async (name) => {
    if (++running === 5) started.resolve();
    await started.promise;
    part('greeting', (write) => write(`Hello ${name}`));
    await eventually(() => batches.some(({ writes }) => writes.some(hasText)));
  };
  const greeters = s.rs.agent('greeters', greet, { stream: true });
  const jobs = await Promise.all(range(5).map((name) => greeters.send(name)));
  s.serve();
  assert.deepEqual(
    await Promise.all(jobs.map(readPage)),
    range(5).map((name) => [`Hello ${name}`]),
  );
  assert.deepEqual(batches.map(({ writes }) => writes.filter(hasText).length).filter(Boolean), [5]);
  assert.ok(batches.every(({ job }) => job === undefined));
});

test('sends text that is larger than one write, and never half of a character', async (s) => {
  const long = `a${'🌊'.repeat(150_000)}`; // every cut at an even position would split a pair
  const say = speaker(s, () => streamOf(...['Wave \ud83c', '\udf0a', ' lone \udf0a', long].map(delta), ...END));
  const pieces = await runAgent(s, async () => {
    await say('Go on');
    part('copy', (write) => write(long));
  });
  assert.deepEqual(pageOf(pieces), [`Wave 🌊 lone \ufffd${long}`, long]);
});

test('sends more parts than fit into one write', async (s) => {
  const texts = range(600).map(String);
  const pieces = await runAgent(s, () => texts.forEach((text) => part('潮'.repeat(256), (write) => write(text))));
  assert.deepEqual(pageOf(pieces), texts);
});

test('marks a full stream, warns once, and lets the job succeed', async (s) => {
  const say = speaker(s);
  const pieces = await runAgent(s, async () => {
    part('log', (write) => range(500_000).forEach(() => write('0123456789')));
    await say('Too late.');
    await say('Later still.');
  });
  assert.deepEqual(
    pieces.filter(({ kind }) => kind !== 'text').map(({ kind }) => kind),
    ['incomplete'],
  );
  assert.equal(s.warned('has reached its limit of 4 MiB'), 1);
});

test('sends the last text of a job whose result cannot be stored', async (s) => {
  const proxy = await useProxy(s);
  proxy.fault = (request) => (isAppend(request) ? 'hang' : undefined);
  const reader = await startAgent(s, async () => {
    await eventually(() => proxy.requests.some(isAppend));
    part('status', (write) => write('Done'));
    return new Map();
  });
  assert.deepEqual([pageOf(await reader.ended), (await s.job.status()).state], [['Done'], 'failed']);
});
