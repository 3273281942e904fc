// A job's failures are logged, and its history's content can be read.

import assert from 'node:assert/strict';
import { randomBytes } from 'node:crypto';
import { describe, it } from 'node:test';
import { deflateSync } from 'node:zlib';
import { receive, receiveAny, RetryLater, ScopeCancelledError, step } from 'runstate-cluster-sdk';
import { readContents } from '../../../dist/durable/history/content.js';
import { start } from '../../queues/helpers.js';
import { cases } from '../../support/fixtures.js';
import { HttpError, test } from '../scene.js';

const lookup = step(
  ({ order }) => {
    if (order === 'lost') throw new RangeError('no such order\n\x1b[2J');
    return { order };
  },
  { name: 'lookup' },
);

const contents = async (job) => (await job.steps({ content: true })).map(({ content }) => content);
const encode = (body) => deflateSync(JSON.stringify(body)).toString('base64');

describe("a history's content", { concurrency: true }, () => {
  test('logs each failure once although it is replayed', async (s) => {
    const program = async () => {
      await assert.rejects(lookup({ order: 'lost' }), RangeError);
      await assert.rejects(s.ask('draft', 'ticket', { down: true }), HttpError);
      await s.act('apologize');
      return receive('ok');
    };
    assert.equal(await s.restart(program, { approve: true }), true);
    assert.deepEqual(s.server.warnings, [
      `runstate: job ${s.job.id}: step 'lookup' (record 1) failed: RangeError: no such order\\n\\u{1b}[2J`,
      `runstate: job ${s.job.id}: the call of model 'gpt-4o' (record 3) failed: status 503`,
    ]);
  });

  test('has no warning if a step meets a stopped run', async (s) => {
    const delegate = step(() => Promise.reject(new ScopeCancelledError('stopped')), { name: 'delegate' });
    assert.equal(await s.run(() => delegate().catch(() => 'caught')), 'caught');
    assert.deepEqual(s.server.warnings, []);
  });

  test('shows replies, arguments, results, errors and messages if it is kept', async (s) => {
    const long = randomBytes(100_000).toString('hex'); // several parts
    const program = async () => {
      await s.chat([{ role: 'system', content: 'draft' }], { tool: 'act' });
      await lookup({ order: long, notes: { tags: ['a', 2] } });
      await assert.rejects(lookup({ order: 'lost', depot: undefined }));
      await step((note) => note.length, { name: 'count', key: (note) => note.slice(0, 4) })('keyed by its start');
      await s.work('positional', 0);
      await receive('never', { timeout: 0 });
      return receiveAny(['ok', 'no']);
    };
    await s.restart(program, { approve: true, keepHistory: '1d' });
    assert.deepEqual(await contents(s.job), [
      { text: 'draft-1', toolCalls: [{ name: 'act', arguments: '{"note":"draft-1"}' }] },
      { arguments: `order="${long.slice(0, 99)}…, notes={"tags":["a",2]}`, result: { order: long } },
      { arguments: 'order="lost"', error: 'RangeError: no such order\n\x1b[2J' },
      { arguments: 'key="keye"', result: 18 },
      { arguments: 'argument 1="positional", argument 2=0', result: 'positional' },
      {},
      { topic: 'ok', result: true },
    ]);
    assert.ok((await s.job.steps()).every((each) => !('content' in each)));
  });

  test('has no arguments by default, and is deleted by success', async (s) => {
    await s.start(async () => (await lookup({ order: '17' }), receive('ok')));
    await s.pause();
    assert.deepEqual(await contents(s.job), [{ result: { order: '17' } }, {}]);
    await s.job.send('ok', true);
    await s.finish();
    assert.deepEqual(await contents(s.job), [undefined, undefined]);
    assert.match(s.server.warnings.join(), /set or raise their queue's keepHistory/);
  });

  for (const [before, after, expected] of [
    [undefined, '1d', { result: 7 }],
    ['1d', undefined, undefined],
  ]) {
    test(`is ${after ? 'kept' : 'deleted'} as the last deploy says, even if that only replays`, async (s) => {
      const seven = step(() => 7, { name: 'seven' });
      await s.start(async () => (await seven(), Promise.reject(new RetryLater('1h'))), { keepHistory: before });
      await s.pause();
      s.rs = s.server.client();
      await s.start(() => seven(), { keepHistory: after });
      await s.job.wake();
      assert.equal(await s.finish(), 7);
      assert.deepEqual(await contents(s.job), [expected]);
    });
  }

  test('needs the permission content or admin', async (s) => {
    await s.run(() => s.act('refund'), { keepHistory: '1d' });
    const found = [];
    for (const permissions of [['work', 'read'], ['read'], ['read', 'content'], ['read', 'admin']]) {
      const { key: apiKey } = await s.server.http('POST', '/keys', { permissions });
      const job = s.server.client({ apiKey }).queue('tickets').job(s.job.id);
      const refused = ({ name, message }) => `${name} ${/key create --permissions \S*content/.test(message)}`;
      found.push(await contents(job).then(([{ result }]) => result, refused));
    }
    assert.deepEqual(found, ['AuthError true', 'AuthError true', 'did refund', 'did refund']);
  });

  it('is kept only by a durable queue, and for at most a year', async (t) => {
    const { rs } = await start(t);
    assert.throws(() => rs.queue('a', String, { keepHistory: '1d' }), /keepHistory: has no effect without durable/);
    assert.throws(() => rs.queue('b', String, { durable: true, keepHistory: '366d' }), /at most 365 days/);
  });

  for (const { name, kind, failed, body, outcome, content } of cases('content', 'records')) {
    it(`of either SDK: ${name}`, async () => {
      const rows = [{ number: 1, kind, state: 'succeeded', failed, body: encode(body) }];
      if (outcome) rows.push({ number: 2, kind: 'outcome', ends: 1, body: encode(outcome) });
      assert.deepEqual([...(await readContents(rows, []))], [[1, content]]);
    });
  }

  it('is decompressed only up to a limit for each record and for all', async () => {
    const [small, large] = [10, 16 << 20].map((size) => encode({ status: 200, content: 'x'.repeat(size) }));
    const omitted = async (...bodies) => {
      const rows = bodies.map((body, at) => ({ number: at + 1, kind: 'model', state: 'succeeded', body }));
      return [1, 2].map(Map.prototype.get, await readContents(rows, [])).map((content) => content.omitted);
    };
    assert.deepEqual(await omitted(small, large), [undefined, 'it is larger than 16 MiB']);
    assert.equal(
      (await omitted(small, ...Array(16).fill(large)))[0],
      'with the later records, it is larger than 256 MiB',
    );
  });
});
