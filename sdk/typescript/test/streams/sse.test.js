// The formats of `sse`, and its responses from an in-memory server.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { createServer } from 'node:http';
import { Readable } from 'node:stream';
import { pipeline } from 'node:stream/promises';
import { it } from 'node:test';
import { sse, SSE_HEADERS } from 'runstate-cluster-sdk';
import { Subscription } from '../../dist/streams/subscriptions.js';
import { encoderFor } from '../../dist/queues/jobs/sse.js';
import { COMMENT, COMMENT_MS } from '../../dist/streams/sse-formats.js';
import { Job } from '../../dist/queues/jobs/job.js';
import { test } from '../durable/scene.js';
import { cases } from '../support/fixtures.js';
import { aborted, eventually } from '../support/server.js';
import { RESPONSES, wire } from './fixture.js';
import { runAgent, speaker, startAgent, unfinished } from './pages.js';

const read = (job, options) => new Response(sse(job, options)).text();
const dataOf = (text) => [...text.matchAll(/^data: ({.*)$/gm)].map(([, json]) => JSON.parse(json));

async function readUntil(reader, wanted) {
  for (let text = ''; !text.includes(wanted);) text += Buffer.from((await reader.read()).value);
}

/** Starts a job that stays in the middle of its answer. */
async function startAnswer(s) {
  const say = speaker(s, () => unfinished('Hello'));
  await (await startAgent(s, () => say('Hi'))).shows('Hello');
}

for (const { name, format, request, steps } of RESPONSES) {
  it(name, () => {
    const encoder = encoderFor(format, request);
    for (const step of steps) {
      assert.equal(step.fail ? encoder.fail(step.fail) : encoder.encode(step.page, 1000 * step.at), wire(step));
      if ('due' in step) assert.equal(encoder.dueAt, 1000 * step.due);
    }
  });
}

for (const format of ['ag-ui', 'ai-sdk']) {
  it(`${format} visits each part and message of a resumed response a bounded number of times`, (t) => {
    const values = t.mock.method(Map.prototype, 'values');
    function visits(turns) {
      const [pieces, messages] = [[], [{ id: 'u', role: 'user', content: 'Go' }]];
      for (let turn = 0; turn < turns; turn++) {
        const [part, id] = [`m${turn}`, `c${turn}`];
        const fields = { jobId: 'tsk', name: 'search', reset: false, end: true };
        pieces.push(
          { part, kind: 'model', text: 'Let me look.', ...fields },
          { part: `${part}.0`, kind: 'tool', text: JSON.stringify({ id, arguments: '{}' }), ...fields },
          { part: `${part}.0.result`, kind: 'tool-result', text: JSON.stringify({ id, result: 'found' }), ...fields },
        );
        if (turn >= turns / 2) continue;
        messages.push({ id: part, role: 'assistant', content: 'Let me look.', toolCalls: [{ id }] });
        messages.push({ id: `${part}.0.result`, role: 'tool', toolCallId: id, content: 'found' });
      }
      const resets = pieces.map((piece) => ({ ...piece, text: '', reset: true }));
      const live = pieces.splice(0.75 * pieces.length).map((piece) => [piece]);
      values.mock.resetCalls();
      const encoder = encoderFor(format, format === 'ag-ui' ? { threadId: 't', runId: 'r', messages } : undefined);
      for (const page of [pieces, ...live, resets]) encoder.encode({ jobId: 'tsk', pieces: page, more: false }, 0);
      return values.mock.calls.reduce((sum, call) => sum + call.this.size, 0);
    }
    assert.ok(visits(100) < 5.5 * visits(20));
  });
}

it('has the headers of both formats', () => {
  assert.deepEqual(Object.entries(SSE_HEADERS), cases('streams', 'headers'));
});

test('resumes after each of its IDs', async (s) => {
  const say = speaker(s);
  await runAgent(s, async () => (await say('One'), await say('Two')));
  const text = await read(s.job, { after: null });
  const [first, second, end] = dataOf(text);
  assert.ok(text.startsWith(`${COMMENT}id: ${first.cursor}\n`));
  assert.deepEqual([first.text, second.text, end], ['One', 'Two', { state: 'succeeded' }]);
  assert.deepEqual(dataOf(await read(s.job, { after: first.cursor })), [second, end]);
  assert.deepEqual(dataOf(await read(s.job, { after: second.cursor })), [end]);
  assert.match(await read(s.job, { after: second.cursor, format: 'ai-sdk' }), /"delta":"One"/);
});

test('ends at a bad cursor or a missing stream, and only logs the error', async (s, t) => {
  await runAgent(s, () => speaker(s)('One'));
  const warn = t.mock.method(Job, 'warn');
  for (const after of ['0-0-ffff', '<b>\n\ndata: x', '0'.repeat(10_000), ['0', '1']]) {
    const message = 'The text cannot be resumed. Reload the page.';
    assert.deepEqual(dataOf(await read(s.job, { after })), [{ state: 'unavailable', reason: 'bad_cursor', message }]);
    assert.match(warn.mock.calls.at(-1).arguments[1], /after: /);
  }
  const [end] = dataOf(await read(s.rs.queue('tickets').job('tsk_1')));
  assert.deepEqual(end, {
    state: 'unavailable',
    reason: 'not_found',
    message: 'The text of this job is not available.',
  });
});

test('throws at once for a mistake of the program', async (s) => {
  assert.throws(() => sse('tsk_1'), /job: must be a Job/);
  assert.throws(
    () => sse(s.rs.queue('tickets').job('tsk_1'), { format: 'ai' }),
    /format: must be 'pieces', 'ai-sdk' or 'ag-ui'/,
  );
});

it('sends comments while the cluster does not answer', async (t) => {
  t.mock.timers.enable({ apis: ['setTimeout'] });
  t.mock.method(Job, 'subscribe', (job, after, signal) => aborted(signal).then(() => signal.throwIfAborted()));
  const reader = sse(Object.create(Job.prototype)).getReader();
  for (let count = 0; count < 3; count++) {
    assert.equal(Buffer.from((await reader.read()).value).toString(), COMMENT);
    await new Promise(setImmediate);
    t.mock.timers.tick(COMMENT_MS);
  }
  await reader.cancel();
});

test('releases the subscription when a client of node:http disconnects, and leaves the job', async (s, t) => {
  await startAnswer(s);
  const close = t.mock.method(Subscription.prototype, 'close');
  const server = createServer((request, response) => {
    pipeline(Readable.fromWeb(sse(s.job)), response.writeHead(200, SSE_HEADERS)).catch(() => {});
  });
  t.after(() => server.close().closeAllConnections());
  await once(server.listen(0, '127.0.0.1'), 'listening');
  const reader = (await fetch(`http://127.0.0.1:${server.address().port}`)).body.getReader();
  await readUntil(reader, 'Hello');
  await reader.cancel();
  await eventually(() => close.mock.callCount() > 0);
  assert.equal((await s.job.status()).state, 'running');
  await s.job.cancel();
  await s.reader.ended;
});

test('ends without a last event when its signal aborts', async (s, t) => {
  await startAnswer(s);
  const close = t.mock.method(Subscription.prototype, 'close');
  const controller = new AbortController();
  const reader = sse(s.job, { signal: controller.signal }).getReader();
  await readUntil(reader, 'Hello');
  controller.abort();
  assert.ok(close.mock.callCount() > 0);
  assert.equal((await reader.read()).done, true);
  await s.job.cancel();
  await s.reader.ended;
});
