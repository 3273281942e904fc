// `part`, questions, and the option `stream`.

import assert from 'node:assert/strict';
import { it } from 'node:test';
import { agent, ask, context, part, queue, receive, RetryLater, step, use } from 'runstate-cluster-sdk';
import { test } from '../durable/scene.js';
import { aborted, deferred, eventually } from '../support/server.js';
import { follow, pageOf, runAgent, startAgent } from './pages.js';

test('replaces a part that a replay changes or shortens, and resets one that it omits', async (s) => {
  const pieces = await runAgent(s, async () => {
    const isFirst = s.firstTime('pass');
    part('same', (write) => (isFirst ? ['Un', 'changed'] : ['Unch', 'anged']).forEach(write));
    part('changed', (write) => ['Found ', isFirst ? '🌊' : '🌋'].forEach(write));
    part('shortened', (write) => write(isFirst ? 'Reading slowly' : 'Reading'));
    part('v1.note', (write) => write('One'));
    if (!isFirst) return;
    part('v1.note', (write) => write('Two'));
    await s.reader.shows('Two');
    throw new RetryLater(0);
  });
  assert.deepEqual(pageOf(pieces), ['Unchanged', 'Found 🌋', 'Reading', 'One']);
  assert.deepEqual(
    pieces.filter(({ reset }) => reset).map(({ part }) => part.replace(s.job.id, '')),
    ['.0.1.changed', '.0.1.shortened', '.0.2.v1.note'],
  );
});

test('accepts a name with a no-break space or a joiner', async (s) => {
  const names = ['Étape\u00a01', '👩\u200d💻', 'می\u200cخوانم'];
  const pieces = await runAgent(s, () => names.forEach((name) => part(name, (write) => write('Searching'))));
  assert.deepEqual(
    pieces.map(({ name }) => name),
    names,
  );
});

test('has only the last try of a step that is retried', async (s) => {
  const search = () =>
    part('status', async (write) => {
      if (!s.firstTime('try')) return write('Found');
      write('Searching');
      await s.reader.shows('Searching');
      throw new Error('no answer');
    });
  const pieces = await runAgent(s, () => step(search, { name: 'search', attempts: 2, backoff: 0 })());
  assert.deepEqual(pageOf(pieces), ['Found']);
});

test('keeps what a step has written with the function of an enclosing part', async (s) => {
  const pieces = await runAgent(s, async () => {
    await part('status', async (write) => {
      const search = () => {
        if (!s.firstTime('try')) return write('found');
        write('found nothing');
        throw new Error('no answer');
      };
      write('Searching: ');
      await step(search, { name: 'search', attempts: 2, backoff: 0 })();
    });
    if (s.firstTime('pass')) throw new RetryLater(0);
  });
  assert.deepEqual(pageOf(pieces), ['Searching: ', 'found']);
});

test('does not shorten a part whose function returns because a pause has aborted its signal', async (s) => {
  let passes = 0;
  const pieces = await runAgent(s, async () => {
    const pass = ++passes;
    void part('status', async (write) => {
      write('Half');
      if (pass === 2) await aborted(context().signal);
      else write(' and half');
    });
    await receive('first', { timeout: 0.1 });
    await receive('second', { timeout: 0.1 });
  });
  assert.deepEqual(
    pieces.map(({ text }) => text),
    ['Half and half'],
  );
});

test('shows a question until it is answered', async (s) => {
  const data = { text: 'Refund?', order: 9007199254740993n };
  const reader = await startAgent(s, () => ask(data));
  const opened = await eventually(() => reader.pieces[0]);
  assert.deepEqual([opened.kind, opened.data, opened.reset], ['question', data, false]);
  await (await s.rs.question(opened.part)).answer(true);
  const [, closed, ...rest] = await reader.ended;
  assert.deepEqual([closed.part, closed.data, closed.reset, rest], [opened.part, null, true, []]);
});

test('shows the question of a cancelled job again after a retry', async (s) => {
  const reader = await startAgent(s, () => ask('Refund?'));
  await eventually(async () => (await s.job.status()).state === 'delayed');
  const { part: id } = await eventually(() => reader.pieces[0]);
  await s.job.cancel();
  const closed = (await reader.ended).at(-1);
  await s.job.retry();
  const again = follow(s.job, { after: closed.cursor });
  const reopened = await eventually(() => again.pieces[0]);
  assert.deepEqual([closed.data, reopened.part, reopened.data], [null, id, 'Refund?']);
  await (await s.rs.question(id)).answer(true);
  await again.ended;
});

test('warns of a part that the history does not cover', async (s) => {
  const shared = s.rs.once(async () => part('status', (write) => write('Shared')), { name: 'shared' });
  assert.deepEqual(await runAgent(s, () => shared()), []);
  assert.equal(s.warned("part 'status' can be lost"), 1);
});

test('warns of a part without a job beside a job that streams, unless it is meant for a run', async (s) => {
  const finish = deferred();
  let writeStatus;
  const reader = await startAgent(s, () => part('status', (write) => ((writeStatus = write), finish.promise)));
  await eventually(() => writeStatus);
  writeStatus('Searching'); // this function knows its job
  await use(s.rs, () => part('visit', (write) => write('Hello')));
  assert.deepEqual(s.server.warnings, []);
  part('notes', (write) => write('Found'));
  assert.equal(s.warned("part 'notes' is not streamed, because its caller belongs to no job"), 1);
  finish.resolve();
  assert.deepEqual(pageOf(await reader.ended), ['Searching']);
});

it('only calls the function of a part outside a job', async () => {
  assert.equal(
    part('status', (write) => (write('Searching'), 7)),
    7,
  );
  assert.equal(await part('status', async () => 7), 7);
  await assert.rejects(
    part('status', () => Promise.reject(new RangeError())),
    RangeError,
  );
});

it('rejects invalid arguments', () => {
  const invalid = [
    [() => part('', () => {}), /must be a name/],
    [() => part('two\nlines', () => {}), /printable/],
    [() => part('half \ud83c', () => {}), /printable/],
    [() => part('status'), /expected a function/],
    [() => part('status', (write) => write({ done: 1 })), /only a string/],
    [() => agent('chat', { stream: 'yes' }), /stream: must be true or false/],
    [() => queue('chat', { stream: true }), /stream: has no effect without durable/],
  ];
  for (const [call, message] of invalid) assert.throws(call, { name: 'ConfigError', message });
});
