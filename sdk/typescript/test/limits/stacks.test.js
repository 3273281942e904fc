import assert from 'node:assert/strict';
import { getEventListeners } from 'node:events';
import { describe, it } from 'node:test';
import { context } from 'runstate-cluster-sdk';
import { requested } from '../support/proxy.js';
import { aborted } from '../support/server.js';
import { gated, startClient } from '../support/verbs.js';

const VERBS = {
  once: (rs, fn, options) => rs.once(fn, { name: 'research', attempts: 1, ...options }),
  budget: (rs, fn, options) => rs.budget('llm', fn, { reserve: 0.4, limit: 10, ...options }),
  slots: (rs, fn, options) => rs.slots('browser', fn, { max: 1, ...options }),
  limit: (rs, fn, options) => rs.limit('search', fn, { max: 1, per: 'day', mode: 'SLIDING', ...options }),
};

/** Wraps a function in verbs, the first one outermost. That one gets the options. */
function stack(rs, verbs, fn, options) {
  return verbs.reduceRight((inner, verb, index) => VERBS[verb](rs, inner, index === 0 ? options : {}), fn);
}

// Each way to pass a signal: the wrapper's options and the call's arguments.
const FORMS = {
  'an option': (signal) => [{ signal }, ['acme']],
  'the last argument': (signal) => [{}, ['acme', signal, undefined]],
  'a property of the last argument': (signal) => [{}, ['acme', { signal }]],
};

describe("a caller's signal", { concurrency: true }, () => {
  for (const [form, pass] of Object.entries(FORMS)) {
    for (const verbs of [
      ['budget', 'slots', 'limit', 'once'],
      ['once', 'budget', 'limit', 'slots'],
      ['once', 'slots', 'budget', 'limit'],
    ]) {
      const busy = verbs.at(-1);
      it(`as ${form} ends the wait in ${verbs.join(' > ')}, and leaves nothing behind`, async (t) => {
        const { rs, holds, balance, proxied, server } = await startClient(t);
        const [work, controller, { proxy, client }] = [gated(), new AbortController(), await proxied()];
        const holder = stack(rs, [busy], work)('acme');
        await work.started;
        const [options, args] = pass(controller.signal);
        const call = stack(client, verbs, assert.fail, options)(...args);
        await (busy === 'once' ? requested(proxy, /waitMs/) : holds({ keys: 1, slots: 1, waiters: 1 }));
        assert.deepEqual(await balance(), { spent: 0, reserved: 0.4 });
        const reason = new Error('the user left');
        controller.abort(reason);
        await assert.rejects(call, (thrown) => thrown === reason);
        await holds({ once: { keys: 1 }, slots: { slots: 1 } }[busy]);
        work.resolve('found');
        await holder;
        await holds();
        assert.deepEqual(await balance(), { spent: 0, reserved: 0 });
        assert.equal(await stack(rs, ['once'], () => 'found')('acme'), 'found');
        assert.deepEqual(server.warnings, []);
      });
    }
  }

  it('that is already aborted sends nothing, also as the signal of a Request', async (t) => {
    const { proxy, client } = await (await startClient(t)).proxied();
    const signal = AbortSignal.abort('too late');
    for (const verb of Object.keys(VERBS)) {
      const wrapper = stack(client, [verb], assert.fail, verb === 'once' ? { key: () => 'acme' } : {});
      for (const last of [signal, new Request(proxy.url, { signal })]) {
        await assert.rejects(wrapper(last), (reason) => reason === 'too late');
      }
    }
    assert.deepEqual(proxy.requests, []);
  });

  it('keeps once from storing a result that may be incomplete, although its cost is charged', async (t) => {
    const { rs, balance, holds } = await startClient(t);
    const [work, controller] = [gated(), new AbortController()];
    const research = stack(rs, Object.keys(VERBS), work);
    const call = research('acme', controller.signal);
    const { signal } = await work.started;
    controller.abort('the user left');
    assert.equal(await aborted(signal), 'the user left');
    await holds({ keys: 1, slots: 1 });
    work.resolve('fou');
    await assert.rejects(call, (error) => error === 'the user left');
    assert.deepEqual(await balance(), { spent: 0.4, reserved: 0 });
    assert.deepEqual(await stack(rs, ['once'], () => ['found', context().attempt])('acme'), ['found', 1]);
  });

  it('also does so from an enclosing call, which still returns its own result', async (t) => {
    const { rs } = await startClient(t);
    const [work, controller] = [gated(), new AbortController()];
    const research = stack(rs, ['once'], work);
    const call = stack(rs, ['slots'], () => research('acme').catch((error) => error))(controller.signal);
    await work.started;
    controller.abort('the user left');
    work.resolve('fou');
    assert.equal(await call, 'the user left');
    assert.equal(await stack(rs, ['once'], () => 'found')('acme'), 'found');
  });

  it('keeps a result that was complete before the abort', async (t) => {
    const { rs } = await startClient(t);
    const controller = new AbortController();
    const cost = () => (controller.abort(), 0.1);
    const paid = rs.budget('llm', () => 'found', { reserve: 0.4, cost, limit: 1 });
    assert.equal(await stack(rs, ['once'], paid)('acme', controller.signal), 'found');
  });

  it('gets one listener, however many calls share it', async (t) => {
    const { rs } = await startClient(t);
    const { signal } = new AbortController();
    const research = stack(rs, ['once', 'budget'], (n) => n, { signal });
    await Promise.all(Array.from({ length: 20 }, (_, n) => research(n, signal)));
    assert.ok(getEventListeners(signal, 'abort').length <= 1);
  });
});

describe('a stack of wrappers', { concurrency: true }, () => {
  it('keeps the name, length, this, arguments and context of the function', async (t) => {
    const { rs, run } = await startClient(t);
    function research(company, depth) {
      const { run, key, attempt, signal, throwIfLost } = context();
      throwIfLost();
      return [this.model, company, depth, run, key, attempt, signal.aborted];
    }
    const agent = { model: 'small', research: stack(rs, Object.keys(VERBS), research) };
    assert.deepEqual([agent.research.name, agent.research.length], ['research', 2]);
    const key = 'research:76ac5d3b1e5cf44078e93b80ae3068d4';
    assert.deepEqual(await agent.research('acme', 2), [
      'small',
      'acme',
      2,
      { id: run.id, name: 'default', tags: {} },
      key,
      1,
      false,
    ]);
    assert.equal(context(), undefined);
  });

  it('gives concurrent and nested calls their own context', async (t) => {
    const { rs } = await startClient(t);
    const inner = rs.once(() => context().key, { name: 'inner', key: String });
    const outer = rs.once(async (id) => [await inner(id), context().key], { name: 'outer', key: String });
    assert.deepEqual(await Promise.all([outer(1), outer(2)]), [
      ['inner:1', 'outer:1'],
      ['inner:2', 'outer:2'],
    ]);
  });

  for (const verb of ['once', 'budget', 'slots']) {
    it(`with ${verb} rejects generators and streams, and holds nothing afterwards`, async (t) => {
      const { rs, holds } = await startClient(t);
      const generators = [
        function* () {
          yield 'token';
        },
        async function* () {
          yield 'token';
        },
      ];
      for (const generator of generators)
        assert.throws(() => stack(rs, [verb], generator), /ConfigError: .*generator function/);
      for (const [index, make] of [...generators, () => new ReadableStream(), () => new Response('page')].entries()) {
        const wrapper = stack(rs, [verb], rs.limit('search', make, { max: 9, per: 'day' }));
        await assert.rejects(wrapper(index), /ConfigError: .*returned a stream, generator or unread Response/);
      }
      await holds();
    });
  }

  it('accepts a Response that was read or has no body', async (t) => {
    const { rs } = await startClient(t);
    const read = new Response('page');
    await read.text();
    for (const response of [read, new Response(null)])
      assert.equal(await stack(rs, ['slots'], () => response)(), response);
  });

  it('releases the outer wrappers when an inner one rejects the arguments', async (t) => {
    const { rs, holds, balance } = await startClient(t);
    const inner = rs.slots('tabs', () => 'found', { max: 1, units: () => JSON.parse('') });
    await assert.rejects(stack(rs, ['once', 'budget', 'slots'], inner)(), SyntaxError);
    await holds();
    assert.deepEqual(await balance(), { spent: 0, reserved: 0 });
    assert.equal(await stack(rs, ['once'], () => 'again')(), 'again');
  });
});
