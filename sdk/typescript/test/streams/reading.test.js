// `job.stream`: its cursors, its errors, and the poll that its readers share.

import assert from 'node:assert/strict';
import { CursorExpiredError, Job, part, UnavailableError } from 'runstate-cluster-sdk';
import { test } from '../durable/scene.js';
import { startProgram } from '../support/program.js';
import { nextRequest } from '../support/proxy.js';
import { deferred, eventually, range } from '../support/server.js';
import { follow, pageOf, readAll, runAgent, startAgent } from './pages.js';

/** Starts a job whose one part has `Hello`. The test can `write` more to it, and `end` it. */
async function startWriter(scene) {
  const ending = deferred();
  const writer = { end: ending.resolve };
  const reader = await startAgent(scene, () =>
    part('log', (write) => {
      writer.write = write;
      write('Hello');
      return ending.promise;
    }),
  );
  await reader.shows('Hello');
  return writer;
}

/** Returns the scene's job in a client of its own, and a function that lists the bodies of that client's reads. */
async function watched(scene) {
  const { proxy, client } = await scene.proxied();
  const reads = () =>
    proxy.requests.filter(({ path }) => path.endsWith('/streams/read')).map(({ body }) => JSON.parse(body));
  return { proxy, client, job: client.agent('tickets').job(scene.job.id), reads };
}

test('serves all readers with one poll, which survives a lost connection and a reader that leaves', async (s) => {
  const writer = await startWriter(s);
  const { proxy, job, reads } = await watched(s);
  const leaving = new AbortController();
  const leaver = follow(job, { signal: leaving.signal });
  const readers = range(20).map(() => follow(job));
  await Promise.all([leaver, ...readers].map((reader) => reader.shows('Hello')));
  await eventually(() => reads().at(-1).waitMs > 0 && reads().at(-1).streams.length === 21);
  const before = reads().length;
  proxy.fault = nextRequest('/streams/read', 'reset');
  leaving.abort();
  assert.deepEqual(pageOf(await leaver.ended), ['Hello']);
  writer.write(', you');
  await readers[0].shows('Hello, you');
  writer.end();
  for (const { ended } of readers) assert.deepEqual(pageOf(await ended), ['Hello, you']);
  assert.deepEqual(
    [
      ...new Set(
        reads()
          .slice(before)
          .map(({ streams }) => streams.length),
      ),
    ],
    [20],
  );
});

test('starts another poll for more than 256 readers', async (s) => {
  const writer = await startWriter(s);
  const readers = range(300).map(() => follow(s.job));
  await readers.at(-1).shows('Hello');
  writer.end();
  for (const { ended } of readers) assert.deepEqual(pageOf(await ended), ['Hello']);
});

test('leaves a slow reader out of the poll until it has taken its pages', async (s) => {
  const writer = await startWriter(s);
  const { job, reads } = await watched(s);
  const slow = job.stream();
  const pieces = [(await slow.next()).value];
  const fast = follow(job);
  const long = 'x'.repeat(1_000_000);
  writer.write(long);
  await fast.shows(`Hello${long}`);
  assert.equal(reads().at(-1).streams.length, 1);
  writer.end();
  await fast.ended;
  const before = reads().length;
  for await (const piece of slow) pieces.push(piece);
  assert.deepEqual(pageOf(pieces), [`Hello${long}`]);
  assert.ok(reads().length - before >= 4, 'most of its eight pages were still in the cluster');
});

test('gives a subscription no page at its timeout, and the next one later', async (s) => {
  const writer = await startWriter(s);
  const subscription = await Job.subscribe(s.job, { after: s.reader.pieces.at(-1).cursor, include: [] });
  subscription.follow();
  assert.equal(await subscription.nextPage(10), undefined);
  writer.end();
  let page = await subscription.nextPage();
  // The end of the part moves the cursor, and may reach the cluster before the end of the job.
  if (page.state === undefined) page = await subscription.nextPage();
  assert.equal(page.state, 'SUCCEEDED');
  subscription.close();
});

test('reads from the start without a cursor, and fails only the reader of a bad one', async (s) => {
  const writer = await startWriter(s);
  for (const after of [7, 'undefined', '0-0-1\n', '0'.repeat(2000)]) {
    assert.throws(() => s.job.stream({ after }), { name: 'ConfigError', message: /^after: must be the cursor/ });
  }
  const readers = [null, '', undefined].map((after) => follow(s.job, { after }));
  await assert.rejects(readAll(s.job, { after: '9-0-ff' }), CursorExpiredError);
  writer.end();
  for (const { ended } of readers) assert.deepEqual(pageOf(await ended), ['Hello']);
});

test('names job.result() if a job has succeeded without a stream', async (s) => {
  await assert.rejects(
    runAgent(s, () => 'done', { stream: false }),
    { name: 'NotFoundError', message: /has no stream.*job\.result\(\)/ },
  );
});

test('ends its readers when the client is closed', async (s) => {
  const writer = await startWriter(s);
  const { client, job } = await watched(s);
  const reader = follow(job);
  await reader.shows('Hello');
  await Promise.all([assert.rejects(reader.ended, UnavailableError), client.close()]);
  writer.end();
  await s.reader.ended;
});

test('keeps the process alive only while a reader waits', async (s, t) => {
  const writer = await startWriter(s);
  const read = (code) =>
    startProgram(
      t,
      `import { agent } from 'runstate-cluster-sdk';
       const job = agent('tickets').job('${s.job.id}');
       const controller = new AbortController();
       ${code}`,
      s.server.env,
    );
  const waiting = read('for await (const { text } of job.stream()) console.log(text);');
  const leaving = [
    'for await (const piece of job.stream()) break;',
    'for await (const piece of job.stream({ signal: controller.signal })) setTimeout(() => controller.abort(), 200);',
    'await job.stream().next();',
  ].map(read);
  await waiting.printed('Hello');
  for (const program of leaving) assert.deepEqual([await program.exited, program.stderr], [0, '']);
  writer.write('Bye');
  writer.end();
  assert.deepEqual([await waiting.exited, waiting.stdout], [0, 'Hello\nBye\n']);
});
