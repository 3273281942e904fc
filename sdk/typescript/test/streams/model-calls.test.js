// The text of model calls in a job's stream, through wakes, failures and retries.

import assert from 'node:assert/strict';
import { NonRetryableError, part, receive, step } from 'runstate-cluster-sdk';
import { paused } from '../durable/agents.js';
import { streamOf } from '../durable/models.js';
import { test } from '../durable/scene.js';
import { deferred } from '../support/server.js';
import { answer, delta, END, pageOf, readAll, readPage, runAgent, speaker, startAgent, unfinished } from './pages.js';

test('is exact for a lead with a sub-agent, a wait and a cut answer, from any cursor', async (s) => {
  const cut = () => streamOf(delta('It was '), s.reader.shows('It was '), new TypeError('terminated'));
  const say = speaker(s, (prompt) => (prompt === 'It is done.' && s.firstTime('cut') ? cut() : undefined));
  const readers = s.rs.agent('readers', (topic) => say(topic), { stream: true });
  const live = await runAgent(s, async () => {
    await say('May I look?');
    part('status', (write) => write('Searching'));
    await readers.gather(['潮 notes 🌊']);
    await receive('approval', { timeout: 0.1 });
    await say('It is done.');
  });
  const page = ['May I look?', 'Searching', '潮 notes 🌊', 'It is done.'];
  assert.deepEqual(pageOf(live), page);
  assert.deepEqual(await readPage(s.job), page);
  for (const [index, { cursor }] of live.entries()) {
    assert.deepEqual(pageOf([...live.slice(0, index + 1), ...(await readAll(s.job, { after: cursor }))]), page);
  }
  const sources = new Set(live.map(({ jobId, queue, kind, name }) => `${jobId === s.job.id} ${queue} ${kind} ${name}`));
  assert.deepEqual([...sources], ['true tickets model null', 'true tickets text status', 'false readers model null']);
});

test('sends nothing at a wake', async (s) => {
  const say = speaker(s);
  const look = step(
    async () => {
      await say('Inside.');
      await part('progress', async (write) => {
        write('Asked');
        await receive('ok');
        write(', and got it.');
      });
    },
    { name: 'look' },
  );
  const reader = await startAgent(s, async () => {
    await say('Before.');
    part('status', (write) => write('Waiting'));
    await look();
  });
  await paused(s);
  await reader.shows('Asked');
  await s.job.send('ok', true);
  const sent = (await reader.ended).map(({ text, reset }) => (reset ? 'reset' : text));
  assert.deepEqual(sent, ['Before.', 'Waiting', 'Inside.', 'Asked', ', and got it.']);
});

test('resets a cut call before the handler sends it again', async (s) => {
  const cut = () => streamOf(delta('Half '), s.reader.shows('Half '), new TypeError('terminated'));
  const say = speaker(s, (_, number) => (number === 1 ? cut() : undefined));
  const pieces = await runAgent(s, () => say('Whole.').catch(() => say('Whole.')));
  assert.deepEqual(
    pieces.map(({ text, reset }) => [text, reset]),
    [
      ['Half ', false],
      ['', true],
      ['Whole.', false],
    ],
  );
});

test('resets a call whose request was aborted, although its client then closes the stream', async (s) => {
  const say = speaker(s, (prompt) => (prompt === 'slow' ? unfinished('Half ') : undefined));
  const pieces = await runAgent(s, async () => {
    const controller = new AbortController();
    const { body } = await say.open('slow', { signal: controller.signal });
    await s.reader.shows('Half ');
    controller.abort();
    await body.cancel();
    await say('Whole.');
  });
  assert.deepEqual(pageOf(pieces), ['Whole.']);
});

test('keeps the text of a stream that the agent has closed through a wake, until its next call', async (s) => {
  const say = speaker(s, (prompt) => (prompt === 'endless' ? unfinished('Enough ') : undefined));
  const pieces = await runAgent(s, async () => {
    for await (const chunk of (await say.open('endless')).body) if (chunk) break;
    await receive('ok', { timeout: 0.1 });
    assert.deepEqual(pageOf(s.reader.pieces), ['Enough ']);
    await say('Whole.');
  });
  assert.deepEqual([pageOf(pieces), s.paid[0]], [['Whole.'], 2]);
});

test('resets a discarded tail, also if the job does not run again', async (s) => {
  const say = speaker(s);
  const reader = await startAgent(s, async () => {
    await say('Kept.');
    await s.act('save');
    await say('Unusable.');
    throw new NonRetryableError('the answer is unusable');
  });
  assert.deepEqual(pageOf(await reader.ended), ['Kept.']);
});

test('resets what a retry from a step repeats', async (s) => {
  const say = speaker(s, (prompt, number) => answer(`${prompt} ${number}`));
  const draft = step(
    async () => {
      part('status', (write) => write(`Drafting after call ${s.paid[0]}`));
      await say('draft');
    },
    { name: 'draft' },
  );
  const reader = await startAgent(s, async () => {
    await say('plan');
    await draft();
    if (s.firstTime('failure')) throw new NonRetryableError('a bug');
  });
  assert.deepEqual(pageOf(await reader.ended), ['plan 1', 'Drafting after call 1', 'draft 2']);
  const first = s.job.id;
  await s.job.retry({ fromStep: (await s.job.steps()).find(({ name }) => name === 'draft').number });
  const pieces = await readAll(s.job);
  assert.deepEqual(pageOf(pieces), ['plan 1', 'Drafting after call 2', 'draft 3']);
  assert.deepEqual([...new Set(pieces.map(({ jobId }) => jobId))], [first]);
});

test('has no text of an attempt whose lease expired in the middle of an answer', async (s) => {
  const replaced = deferred();
  const stalled = () => streamOf(delta('Stale '), replaced.promise, delta('text.'), ...END);
  const fresh = () =>
    streamOf(delta('Fresh '), s.reader.shows('Fresh ').then(replaced.resolve), delta('text.'), ...END);
  const say = speaker(s, (_, number) => (number === 1 ? stalled() : fresh()));
  const reader = await startAgent(s, () => say('Hello'));
  await reader.shows('Stale ');
  await s.server.advance(600);
  assert.deepEqual(pageOf(await reader.ended), ['Fresh text.']);
});

test('keeps the partial answer of a cancelled job', async (s) => {
  const say = speaker(s, () => unfinished('So far'));
  const reader = await startAgent(s, () => say('Hello'));
  await reader.shows('So far');
  await s.job.cancel();
  assert.deepEqual(pageOf(await reader.ended), ['So far']);
  await s.worker.stop();
  assert.deepEqual(await readPage(s.job), ['So far']);
});

test('has no text of a first attempt that a shutdown has returned', async (s) => {
  const say = speaker(s, (_, number) => (number === 1 ? unfinished('Half ') : undefined));
  const reader = await startAgent(s, () => say('Whole.'));
  await reader.shows('Half ');
  await s.worker.stop();
  s.serve();
  assert.deepEqual(pageOf(await reader.ended), ['Whole.']);
});
