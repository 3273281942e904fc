// Large inputs and results in the payload store. Handles send references unchanged.

import assert from 'node:assert/strict';
import { it } from 'node:test';
import { LARGE, MemoryStore } from '../support/memory-store.js';
import { eventually, HANG_MS } from '../support/server.js';
import { useTimings } from '../support/timings.js';
import { forever, start } from './helpers.js';

const REFERENCE = { '$runstate.payload': { sha256: 'ab'.repeat(32), bytes: 100_000 } };
const UNREADABLE = /in a payload store, and this process has none/;

it('data that looks like a reference is escaped, and comes back unchanged', async (t) => {
  const { rs, server, serve } = await start(t);
  const values = [REFERENCE, { '$runstate.payload': { inline: 1 } }, { ...REFERENCE, more: 1 }];
  const [echo, shared] = [rs.queue('echo', (input) => input), rs.once((input) => input, { name: 'echo' })];
  serve();
  for (const value of values) {
    for (const call of [echo, shared, shared]) assert.deepEqual(await call(value), value);
  }
  assert.deepEqual(await echo.gather(values), values);
  const { id } = await echo.send(REFERENCE);
  assert.deepEqual((await server.http('GET', `/tasks/${id}`)).outcome, { '$runstate.payload': { inline: REFERENCE } });
});

it('a job whose input is a reference is retried, because a worker with a store could read it', async (t) => {
  const { rs, serve } = await start(t);
  await rs.mailboxes.ensure('pages');
  const ticket = await rs
    .scope(await rs.runId())
    .mailbox('pages')
    .submit(REFERENCE, { key: 'large' });
  const pages = rs.queue('pages', assert.fail, { backoff: 0 });
  serve();
  assert.match((await ticket.result()).reason, UNREADABLE);
  const [{ attempts, input }] = await pages.failed();
  assert.deepEqual([attempts, input], [5, undefined]);
});

it('a result that is a reference is an error without a store', async (t) => {
  const { rs, server } = await start(t);
  const [scopeId, pages] = [await rs.runId(), rs.queue('pages')];
  await rs.mailboxes.ensure('pages');
  for (const call of [() => pages('a'), () => pages.gather(['a'])]) {
    const failing = assert.rejects(call, UNREADABLE);
    const delivery = await rs.scope(scopeId).mailbox('pages').receive({ waitMs: HANG_MS, includeDescendants: true });
    await Promise.all([delivery.complete({ payload: REFERENCE }), failing]);
  }
  const target = { scopeId, key: 'page:a' };
  const { token } = await server.http('POST', '/once/acquire', { ...target, holder: 'python', holderSession: 's' });
  await server.http('POST', '/once/complete', { ...target, token, result: REFERENCE });
  await assert.rejects(rs.once(assert.fail, { name: 'page', key: () => 'a' })(), UNREADABLE);
});

async function startWithStore(t) {
  const started = await start(t);
  const store = new MemoryStore();
  return { ...started, store, rs: started.server.client({ payloadStore: store }) };
}

it('a worker, gather and once wait through an outage, and repeat no work', async (t) => {
  const { rs, store, serve, warned } = await startWithStore(t);
  const work = t.mock.fn((text) => {
    store.outage = 2;
    return `${text}!`;
  });
  const pages = rs.queue('pages', work, { attempts: 1 });
  const job = await pages.send(LARGE);
  store.outage = 2;
  serve({}, rs);
  assert.equal(await job.result(), `${LARGE}!`);
  const shared = rs.once(work, { name: 'page' });
  assert.equal(await shared(LARGE), `${LARGE}!`);
  store.outage = 2;
  assert.equal(await shared(LARGE), `${LARGE}!`);
  const get = t.mock.method(store, 'get');
  get.mock.mockImplementationOnce(() => Promise.reject(new Error('down')), 1); // the first read is the worker's
  assert.deepEqual(await pages.gather([`${LARGE}.`]), [`${LARGE}.!`]);
  assert.deepEqual([work.mock.callCount(), warned('waiting for the payload store'), warned('secret')], [3, 11, 0]);
});

it('send and result throw an error for each failure of the store', async (t) => {
  const { rs, store, serve } = await startWithStore(t);
  const pages = rs.queue('pages', () => LARGE);
  store.outage = 1;
  await assert.rejects(pages.send(LARGE), /UnavailableError: failed to write the input to the payload store/);
  serve({}, rs);
  const job = await pages.send(1);
  await job.result();
  const [[name, content]] = store.objects;
  for (const [stored, error] of [
    [Buffer.from(content).fill('x', 1, 2), /ValidationError: .* corrupt/],
    [String(content), /ConfigError: .* Return a Uint8Array/],
    [null, /NotFoundError: .* does not exist/],
  ]) {
    store.objects.set(name, stored);
    await assert.rejects(job.result(), error);
  }
});

it('a round has five tries', async (t) => {
  useTimings({ storeRetryMs: 1 });
  const { rs, store } = await startWithStore(t);
  store.outage = Infinity;
  await assert.rejects(rs.queue('pages').send(LARGE), { name: 'UnavailableError' });
  assert.equal(store.failed, 5);
});

it('the deadline of a round aborts a request that hangs', async (t) => {
  useTimings({ storeRoundMs: 0 });
  const { rs, store } = await startWithStore(t);
  const put = t.mock.method(store, 'put', forever);
  await assert.rejects(rs.queue('pages').send('x'.repeat(65_536)), /UnavailableError: .* no response/);
  assert.ok(put.mock.calls[0].arguments[2].signal.aborted);
});

it('a missing input fails only its own job, and a failed job has its input and a label', async (t) => {
  const { rs, store, serve } = await startWithStore(t);
  const pages = rs.queue('pages', () => assert.fail('a bug'), { attempts: 1 });
  const lost = await pages.send([LARGE]);
  store.objects.clear();
  serve({}, rs);
  await assert.rejects(lost.result(), /it does not exist/);
  await assert.rejects(pages(LARGE), { message: /a bug/, input: LARGE, label: /^"Grüße/ });
});

it('a schedule stores its input', async (t) => {
  const { rs, store } = await startWithStore(t);
  await rs.queue('pages').schedule('nightly', { every: '1d', input: LARGE });
  assert.deepEqual([...store.objects.values()].map(String), [JSON.stringify(LARGE)]);
});

it('an abort during an outage releases the key of once', async (t) => {
  const { rs, store } = await startWithStore(t);
  const shared = rs.once(() => LARGE, { name: 'page', attempts: 1, lease: '10m' });
  const controller = new AbortController();
  store.outage = Infinity;
  const aborting = assert.rejects(shared(controller.signal), { name: 'AbortError' });
  await eventually(() => store.failed > 1);
  controller.abort();
  await aborting;
  store.outage = 0;
  assert.equal(await shared(), LARGE);
});

for (const [setting, error] of [
  ['s3://bucket/prefix', /ResultTooLargeError: .*not a URL/],
  ['/dev/null/store', /ConfigError: .*Check the location/],
]) {
  it(`small values work although RUNSTATE_PAYLOAD_STORE is ${setting}`, async (t) => {
    const { server, serve } = await start(t);
    process.env.RUNSTATE_PAYLOAD_STORE = setting;
    t.after(() => delete process.env.RUNSTATE_PAYLOAD_STORE);
    const rs = server.client();
    const echo = rs.queue(
      'echo',
      rs.once((input) => input, { name: 'echo' }),
    );
    serve({}, rs);
    assert.equal(await echo('small'), 'small');
    await assert.rejects(echo(LARGE), error);
  });
}

it('the option takes only a directory, or an object with put and get', async (t) => {
  const { server } = await start(t);
  for (const payloadStore of ['s3://bucket', '', null, { put() {} }]) {
    await assert.rejects(async () => server.client({ payloadStore }).runId(), /payloadStore: must be the path/);
  }
});
