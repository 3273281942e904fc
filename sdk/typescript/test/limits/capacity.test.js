import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { Runstate, StoppedError } from 'runstate-cluster-sdk';
import { nextRequest } from '../support/proxy.js';
import { eventually } from '../support/server.js';
import { gated, startClient } from '../support/verbs.js';

const daily = { max: 5, per: 'day', mode: 'SLIDING' };

describe('limit and take', { concurrency: true }, () => {
  it('delays a call until the window has capacity', async (t) => {
    const { rs, server, holds } = await startClient(t);
    const search = rs.limit('search', (query) => query, { max: 2, per: 'minute', mode: 'SLIDING', timeout: '10m' });
    assert.deepEqual(await Promise.all(['a', 'b'].map(search)), ['a', 'b']);
    const third = search('c');
    await holds({ waiters: 1 });
    await server.advance(125);
    assert.equal(await third, 'c');
  });

  it('computes the units from this and the arguments, and refunds none after an error', async (t) => {
    const { rs, run } = await startClient(t);
    const embed = rs.limit(
      'search',
      function () {
        throw new RangeError(this.name);
      },
      {
        ...daily,
        units(texts) {
          return texts.length * this.weight;
        },
      },
    );
    const model = { name: 'small', weight: 2, embed };
    await assert.rejects(model.embed(['a', 'b']), /RangeError: small/);
    await assert.rejects(model.embed([]), /ConfigError: units/);
    assert.equal((await run.quota('search').status()).consumed, 4);
  });

  it('times out without leaving a waiter, and rejects more units than the quota has', async (t) => {
    const { rs, held } = await startClient(t);
    await rs.setup({ limits: { search: daily } });
    await rs.take('search', { units: 5, timeout: 0 });
    for (const timeout of [0, '50ms']) {
      await assert.rejects(rs.take('search', { timeout }), {
        name: 'TimeoutError',
        message: /limit 'search'.* 1 unit /,
      });
      assert.equal((await held()).waiters, 0);
    }
    await assert.rejects(rs.take('search', { units: 6 }), { name: 'ValidationError' });
  });

  it('ends the wait of take when its signal aborts', async (t) => {
    const { rs, holds } = await startClient(t);
    await rs.limit('search', () => {}, { ...daily, units: 5 })();
    const controller = new AbortController();
    const taking = rs.take('search', { signal: controller.signal, timeout: Infinity });
    await holds({ waiters: 1 });
    controller.abort('shutdown');
    await assert.rejects(taking, (reason) => reason === 'shutdown');
    await holds();
  });

  it('takes the units once when the response is lost', async (t) => {
    const { run, proxied } = await startClient(t);
    const { proxy, client } = await proxied();
    proxy.fault = nextRequest('/wait', 'lose-response');
    await client.limit('search', () => {}, daily)();
    assert.equal((await run.quota('search').status()).consumed, 1);
  });

  it('cancels a waiter whose caller aborted before the response arrived', async (t) => {
    const { rs, holds, proxied } = await startClient(t);
    await rs.limit('search', () => {}, { ...daily, units: 5 })();
    const [{ proxy, client }, controller] = [await proxied(), new AbortController()];
    proxy.fault = nextRequest('/wait', 'hold-response');
    const taking = client.take('search', { signal: controller.signal });
    await holds({ waiters: 1 });
    controller.abort();
    await assert.rejects(taking, { name: 'AbortError' });
    await holds();
  });

  it('allows a generator, because it holds nothing during the call', async (t) => {
    const { rs } = await startClient(t);
    const pages = rs.limit(
      'search',
      function* () {
        yield* [1, 2];
      },
      daily,
    );
    assert.deepEqual([...(await pages())], [1, 2]);
  });

  it('creates a quota with its mode, and accepts any mode if none is given', async (t) => {
    const { rs, run } = await startClient(t);
    for (const mode of ['TOKEN_BUCKET', undefined]) await rs.limit('search', () => {}, { ...daily, mode })();
    assert.equal((await run.quota('search').status()).mode, 'TOKEN_BUCKET');
  });
});

describe('slots', { concurrency: true }, () => {
  it('runs no more calls at once than the pool has slots, across clients', async (t) => {
    const { rs, server, holds } = await startClient(t);
    const work = gated();
    let started = 0;
    const wrappers = [rs, server.client()].map((client) =>
      client.slots('browser', () => (started++, work()), { max: 3 }),
    );
    const calls = Array.from({ length: 8 }, (_, n) => wrappers[n % 2]());
    await holds({ slots: 3, waiters: 5 });
    await eventually(() => started === 3);
    work.resolve('page');
    assert.deepEqual(await Promise.all(calls), Array(8).fill('page'));
    await holds();
  });

  it('holds the units that the arguments need, and releases them after an error', async (t) => {
    const { rs, held } = await startClient(t);
    const work = gated();
    const render = rs.slots('browser', work, { max: 4, units: (tabs) => tabs, timeout: '50ms' });
    const call = render(3);
    await work.started;
    await assert.rejects(render(2), { name: 'TimeoutError', message: /pool 'browser'/ });
    await assert.rejects(render(1.5), /ConfigError: units/);
    assert.deepEqual(await held(), { keys: 0, slots: 3, waiters: 0 });
    work.reject(null);
    await assert.rejects(call, (thrown) => thrown === null);
    assert.equal((await held()).slots, 0);
  });

  it('returns the result during an outage, and releases the slot afterwards', async (t) => {
    const { holds, proxied } = await startClient(t);
    const { proxy, client } = await proxied({ retries: 0 });
    proxy.fault = nextRequest('/release', 'reset');
    assert.equal(await client.slots('browser', () => 'page', { max: 1 })(), 'page');
    await holds();
  });
});

describe('limit and slots', { concurrency: true }, () => {
  it('end their waits when another client stops the run', async (t) => {
    const { rs, server, holds } = await startClient(t);
    const [other, work] = [rs.run('other'), gated()];
    const holder = other.limit('search', other.slots('browser', work, { max: 1 }), { ...daily, units: 5 })();
    await work.started;
    const calls = [rs.take('search'), rs.slots('browser', assert.fail)()].map((call) =>
      assert.rejects(call, StoppedError),
    );
    await holds({ slots: 1, waiters: 2 });
    await server.client().stop();
    await Promise.all(calls);
    work.resolve();
    await holder;
    await holds();
  });

  it('reject invalid options when they wrap', () => {
    const rs = new Runstate();
    for (const [verb, options, message] of [
      ['limit', { max: 60 }, /both max and per/],
      ['limit', { mode: 'SLIDING' }, /both max and per/],
      ['limit', { max: 60, per: 'week' }, /per/],
      ['limit', { ...daily, mode: 'sliding' }, /mode/],
      ['limit', { units: 0 }, /units/],
      ['slots', { max: '5' }, /max/],
      ['slots', { timeout: 'soon' }, /timeout/],
      ['slots', { lease: 1 }, /lease/],
    ]) {
      assert.throws(() => rs[verb]('search', () => 1, options), { name: 'ConfigError', message });
    }
    assert.throws(() => rs.limit('search', daily), /call take\(\)/);
  });
});

describe('setup', { concurrency: true }, () => {
  const resources = {
    limits: { search: daily },
    slots: { browser: { max: 5 } },
    budgets: { llm: { limit: 50, currency: 'eur' } },
  };

  it('creates resources that empty settings then find', async (t) => {
    const { rs, run } = await startClient(t);
    const existing = [{ limits: { search: {} } }, { slots: { browser: {} } }, { budgets: { llm: {} } }];
    for (const each of existing) await assert.rejects(rs.setup(each), { name: 'NotFoundError' });
    for (const each of [resources, resources, ...existing]) await rs.setup(each);
    const { currency, limitMinor } = await run.budget('llm').status();
    assert.deepEqual([currency, limitMinor], ['EUR', '5000']);
  });

  it('names the options that conflict, as the verbs do', async (t) => {
    const { rs } = await startClient(t);
    await rs.setup(resources);
    for (const [call, message] of [
      [
        () => rs.setup({ limits: { search: { max: 6, per: 'hour' } } }),
        /limit 'search' already exists with { max: 5, per: 'day' }/,
      ],
      [rs.limit('search', assert.fail, { ...daily, mode: 'FIXED' }), /limit 'search' already exists with { mode:/],
      [rs.slots('browser', assert.fail, { max: 6 }), /pool 'browser' already exists with { max:/],
      [
        rs.budget('llm', assert.fail, { reserve: 1, limit: 60, currency: 'EUR' }),
        /budget 'llm' already exists with { limit:/,
      ],
    ]) {
      await assert.rejects(call(), { name: 'ConflictError', status: 409, message });
    }
  });

  it('sends nothing if any setting is invalid', async (t) => {
    const { proxy, client } = await (await startClient(t)).proxied();
    for (const [invalid, message] of [
      [{ budgets: { llm: { limit: -1 } } }, /budgets\['llm'\]: limit/],
      [{ slots: { browser: 5 } }, /slots\['browser'\]/],
      [{ slots: 5 }, /slots: must be an object/],
      [{ slots: new Map([['browser', { max: 5 }]]) }, /slots: must be an object/],
      [{ pools: {} }, /unknown option 'pools'/],
    ]) {
      await assert.rejects(client.setup({ ...resources, ...invalid }), { name: 'ConfigError', message });
    }
    assert.deepEqual(proxy.requests, []);
  });
});
