// Steps, messages and interrupts of durable jobs.

import assert from 'node:assert/strict';
import { randomBytes } from 'node:crypto';
import { describe, it } from 'node:test';
import * as sdk from 'runstate-cluster-sdk';
import {
  ConfigError,
  ConflictError,
  context,
  NonRetryableError,
  receive,
  RetryLater,
  step,
} from 'runstate-cluster-sdk';
import { routines } from '../../dist/durable/state/routines.js';
import { holdTimers } from '../support/clocks.js';
import { json, nextRequest, operations } from '../support/proxy.js';
import { aborted, BEFORE_EXPIRY_MS, deferred, eventually, range } from '../support/server.js';
import { test } from './scene.js';

class Declined extends RangeError {
  constructor(code) {
    super(`declined with ${code}`, { cause: new TypeError('no funds') });
    Object.assign(this, { name: 'Declined', code, connection: new Map() });
  }
}

const throwing = (error, options) => step(() => Promise.reject(error), { name: 'charge', ...options });
const spent = async ({ rs }) =>
  Number(
    (
      await rs
        .scope(await rs.runId())
        .budget('search')
        .status()
    ).spent,
  );

describe('a step', () => {
  it('is a plain call outside a durable job, where receive and jobVersion fail', async () => {
    const value = new Map();
    assert.equal(await step((given) => given, { name: 'identity' })(value), value);
    await assert.rejects(receive('ok'), { name: 'ConfigError', message: /Pass durable: true/ });
    assert.throws(sdk.jobVersion, { name: 'ConfigError', message: /a queue with durable: true/ });
  });

  for (const caller of ['job', 'once']) {
    test(`has its own key in each plain call of a ${caller}, which the next attempt keeps`, async (scene) => {
      const attempts = [];
      const connection = new WeakMap();
      const refund = step(() => context().key, { name: 'refund' });
      const work = async () => {
        const isFirst = attempts.length % 2 === 0;
        const keys = isFirst ? { other: await refund(2) } : {};
        for (const [name, order] of Object.entries({ first: 1, equal: 1, opaque: connection, again: connection })) {
          keys[name] = await refund(order);
        }
        keys.other ??= await refund(2);
        attempts.push(keys);
        if (isFirst) throw new Error('the connection was lost');
      };
      const handler = caller === 'job' ? work : scene.rs.once(work, { name: 'work', key: String, attempts: 2 });
      const queue = scene.rs.queue('refunds', (customer) => handler(customer), { attempts: 2, backoff: 0 });
      scene.serve();
      for (const customer of ['acme', 'hooli']) await queue(customer);
      assert.deepEqual(attempts, [attempts[0], attempts[0], attempts[2], attempts[2]]);
      assert.equal(new Set(attempts.flatMap(Object.values).filter((key) => key.length <= 39)).size, 10);
    });
  }

  test('runs twice for equal calls, each with its own key', async (scene) => {
    const keys = [];
    const refund = step((order) => (keys.push(context().key), { order, note: undefined }), { name: 'refund' });
    const seen = await scene.runTwice(async () => [await refund(2n ** 63n), await refund(2n ** 63n)]);
    assert.deepEqual(seen, Array(2).fill({ order: 2n ** 63n, note: undefined }));
    assert.deepEqual([keys.length, new Set(keys).size], [2, 2]);
  });

  test('has another key than a different call with its number, as after a restore', async (scene) => {
    const keyOf = step(() => context().key, { name: 'pay' });
    const outer = step(() => keyOf(), { name: 'refund' });
    const restored = ([inner, amount]) => {
      routines.getStore().execution.store.id = 'same';
      return (inner ? outer : keyOf)(amount);
    };
    const queue = scene.rs.queue('refunds', restored, { durable: true });
    scene.serve();
    for (const inner of [false, true]) {
      const [first, same, other] = await Promise.all([12, 12, 40].map((amount, job) => queue([inner, amount, job])));
      assert.deepEqual([same, other.split('-')[0]], [first, first.split('-')[0]]);
      assert.notEqual(other, first);
    }
  });

  test('returns undefined, null and half of a surrogate pair unchanged', async (scene) => {
    const values = [undefined, null, '😀'.slice(0, 1)];
    const read = step((index) => values[index], { name: 'read' });
    assert.deepEqual(await scene.runTwice(() => Promise.all([read(0), read(1), read(2)])), values);
  });

  test('is identified by its key in place of its arguments', async (scene) => {
    const read = step((db, page) => scene.effects.push(page), { name: 'read', key: (db, page) => `page ${page}` });
    await scene.runTwice(() => read(new Map(), 1));
    assert.deepEqual(scene.effects, [1]);
  });

  test('keeps its key and its finished inner steps through retries in place', async (scene) => {
    const book = async () => {
      await scene.act('reserve');
      if (scene.effects.push(context().key) < 4) throw new Error('reset');
    };
    assert.equal(await scene.run(step(book, { name: 'book', attempts: 3, backoff: 0 }), { attempts: 1 }), null);
    assert.deepEqual(scene.effects, ['reserve', ...Array(3).fill(scene.effects[1])]);
    const steps = (await scene.job.steps()).map(({ name, parent, state }) => `${name} in ${parent}: ${state}`);
    assert.deepEqual(steps, ['book in null: succeeded', 'act in 1: succeeded']);
  });

  test('has a large result split and restored', async (scene) => {
    const download = step(() => randomBytes(700_000).toString('hex'), { name: 'download' });
    assert.equal((await scene.runTwice(download)).length, 1_400_000);
  });

  test('runs again if the last part of its result was not written', async (scene) => {
    const { proxy, client } = await scene.proxied();
    const refusal = json(500, { error: { code: 'INTERNAL', message: 'the disk failed' } });
    proxy.fault = ({ body }) => (body.includes('"number":6,') && scene.firstTime('part') ? refusal : undefined);
    const download = step(() => (scene.effects.push(context().key), randomBytes(400_000).toString('hex')), {
      name: 'get',
    });
    scene.rs = client;
    assert.equal(await scene.run(async () => (await download()).length), 800_000);
    assert.deepEqual(scene.effects, Array(2).fill(scene.effects[0]));
  });

  for (const [what, argument, result, message, runs] of [
    [
      'a result of another class',
      1,
      () => new WeakMap(),
      /has run, but its result cannot be recorded: result is an/,
      1,
    ],
    ['too large a result', 1, () => randomBytes(13 << 20).toString('base64'), /history is full/, 1],
    ['an argument that is not JSON', new Map(), () => 1, /step 'tool': failed to compute a key/, 0],
  ]) {
    test(`fails the job with ${what}, although its caller catches errors`, async (scene) => {
      const tool = step(() => (scene.effects.push('ran'), result()), { name: 'tool' });
      assert.match(await scene.run(() => tool(argument).catch(() => 'the tool failed')), message);
      assert.deepEqual([(await scene.job.status()).attempt, scene.effects.length], [1, runs]);
    });
  }

  for (const order of ['around', 'inside']) {
    test(`${order} a budget charges no replay`, async (scene) => {
      const wrappers = [
        (fn) => scene.rs.budget('search', fn, { reserve: 0.25, limit: 5 }),
        (fn) => step(fn, { name: 's' }),
      ];
      const [inner, outer] = order === 'around' ? wrappers : wrappers.reverse();
      assert.match(await scene.runTwice(outer(inner(() => context().key))), /\/1-[0-9a-f]{8}$/);
      assert.equal(await spent(scene), 0.25);
    });
  }

  test('repeats with a new key after a retry from it, but not after a plain retry', async (scene) => {
    const keys = new Set();
    const work = step((n) => (keys.add(context().key), scene.effects.push(n)), { name: 'work' });
    await scene.start(async () => {
      await work(1);
      if ((await work(2)) < 3) throw new NonRetryableError('wrong');
    });
    await assert.rejects(scene.job.retry({ fromStep: 1 }), ConflictError);
    for (const fromStep of [undefined, 3]) {
      assert.match(await scene.finish(), /wrong$/);
      await scene.job.retry({ fromStep });
    }
    assert.equal(await scene.finish(), null);
    assert.deepEqual([scene.effects, keys.size], [[1, 2, 2], 3]);
  });

  test('of gather replays its results and errors', async (scene) => {
    const handler = (order) => (scene.effects.push(order), order || Promise.reject(new Error('no order')));
    const child = scene.rs.queue('child', handler, { attempts: 1 });
    const program = async () => {
      const [result, error] = await child.gather([4, 0], { returnExceptions: true });
      return [result, error.constructor, error.input, (await error.job.status()).state];
    };
    assert.deepEqual(await scene.runTwice(program), [4, sdk.TaskFailedError, 0, 'failed']);
    assert.deepEqual(scene.effects.toSorted(), [0, 4]);
  });
});

describe("a step's error", () => {
  for (const [which, errors, kind] of [
    ['a listed class', [Declined], Declined],
    ['the built-in base of a class that is not listed', [], RangeError],
  ]) {
    test(`has its JSON properties, its cause and ${which}`, async (scene) => {
      const error = await scene.runTwice(() => throwing(new Declined(51), { errors })().catch((error) => error));
      assert.deepEqual([error.constructor, error.cause.constructor], [kind, TypeError]);
      assert.deepEqual([error.message, { ...error }], ['declined with 51', { name: 'Declined', code: 51 }]);
    });
  }

  test("keeps the SDK's and the built-in classes, and values that are no errors", async (scene) => {
    const thrown = [
      new ConflictError('held', { code: 'CLAIM_HELD', details: { holder: 'w1' } }),
      new AggregateError([new SyntaxError('bad')], 'all failed'),
      new DOMException('too slow', 'TimeoutError'),
      { status: 404 },
    ];
    const seen = await scene.runTwice(() =>
      Promise.all(thrown.map((each) => throwing(each)().catch((error) => error))),
    );
    const summary = ({ constructor, name, message, code, details, status, errors }) => [
      constructor,
      name,
      message,
      code,
      details,
      status,
      errors?.map(summary),
    ];
    assert.deepEqual(seen.map(summary), thrown.map(summary));
  });

  for (const [how, error, options] of [
    ['extends NonRetryableError', new (class extends NonRetryableError {})('declined with 51'), {}],
    ["has a class in the queue's nonRetryable", new Declined(51), { nonRetryable: [Declined] }],
    ["matches the queue's nonRetryable", new Declined(51), { nonRetryable: (error) => error instanceof Declined }],
    [
      'is the failure of a once function with such a cause',
      new sdk.OnceFailedError('declined with 51', 1, { cause: new Declined(51) }),
      { nonRetryable: [Declined] },
    ],
  ]) {
    test(`is final if it ${how}`, async (scene) => {
      assert.match(await scene.run(step(throwing(error), { name: 'outer' }), options), /declined with 51$/);
      assert.equal((await scene.job.status()).attempt, 1);
    });
  }
});

describe('messages', () => {
  test('are buffered, ordered by topic and deduplicated', async (scene) => {
    await scene.start(async () => {
      const received = [];
      for (const topic of 'abaaa') received.push(await receive(topic, { timeout: 0 }));
      return [...received, await receive('b', { timeout: '3d' })];
    });
    const { job } = scene;
    await job.send('a', 1, { key: 'k' });
    await job.send('a', { n: 2n ** 63n });
    await job.send('b', 3);
    await job.send('a', 4, { key: 'k' });
    await scene.pause();
    await job.send('a', 'after the polls');
    await job.send('b', 5);
    assert.deepEqual(await scene.finish(), [1, 3, { n: 2n ** 63n }, null, null, 5]);
    assert.deepEqual([(await job.status()).attempt, scene.server.warnings], [1, []]);
    await assert.rejects(job.send('a', 6), ConflictError);
    await assert.rejects(job.send('a', null), ConfigError);
  });

  test('keep their deadline through a restart', async (scene) => {
    await scene.start(() => receive('ok', { timeout: '3d' }));
    await scene.pause();
    await scene.server.advance(2 * 86_400);
    await scene.job.wake();
    await scene.pause();
    await scene.server.advance(86_400);
    assert.equal(await scene.finish(), null);
    const [{ kind, name, state }] = await scene.job.steps();
    assert.deepEqual([kind, name, state], ['wait', 'ok', 'timed_out']);
  });

  test('from a handler are sent once', async (scene) => {
    const other = await scene.rs.queue('parent').send(1);
    await scene.runTwice(() => other.send('a', 'done'));
    assert.equal((await scene.server.http('GET', `/tasks/${other.id}/steps`)).messages.length, 1);
  });
});

describe('an interrupt', () => {
  test('lets a running step finish, and starts no other', async (scene) => {
    const slow = step(() => scene.interrupted.promise.then(() => scene.effects.push('slow')), { name: 'slow' });
    const later = () => (aborted(context().signal).then(scene.interrupted.resolve), throwing(new RetryLater('1h'))());
    const poll = scene.rs.slots('polls', later, { max: 1 });
    await scene.start(() => Promise.all([slow().then(() => scene.act('next')), poll()]));
    await scene.pause();
    assert.deepEqual([scene.effects, scene.server.warnings], [['slow'], []]);
  });

  test('aborts the signal, and runs no catch or finally block', async (scene) => {
    const program = async () => {
      context().signal.addEventListener('abort', () => scene.effects.push('aborted'));
      try {
        return await receive('ok');
      } catch {
        scene.effects.push('catch');
      } finally {
        scene.effects.push('finally');
      }
    };
    assert.equal(await scene.restart(program, { approve: true }), true);
    assert.deepEqual(scene.effects, ['aborted', '|', 'finally']);
  });

  test('keeps a step that returns without the interrupted call from being recorded', async (scene) => {
    const giveUp = step(() => scene.interrupted.promise.then(() => 'gave up'), { name: 'giveUp' });
    const agent = step(() => Promise.race([giveUp(), scene.approval()]), { name: 'agent' });
    await scene.start(agent);
    await scene.pause();
    const steps = (await scene.job.steps()).map(({ name, state }) => `${name}: ${state}`);
    assert.deepEqual(steps, ['agent: started', 'giveUp: succeeded', 'ok: started']);
  });

  test('releases slots and claims, also for a step that waits for them, and charges no budget', async (scene) => {
    const { rs } = scene;
    await rs.setup({ budgets: { search: { limit: 5 } } });
    const [run, holding] = [rs.scope(await rs.runId()), deferred()];
    const inBrowser = (fn) => rs.slots('browser', rs.budget('search', fn, { reserve: 0.25, limit: 5 }), { max: 1 })();
    const approve = () => run.claim('draft').run(() => (holding.resolve(), receive('ok')));
    const render = step(() => holding.promise.then(rs.slots('browser', () => 'page', { max: 1 })), { name: 'render' });
    await scene.start(
      async () => {
        const lease = await run.claim('report').acquire();
        return Promise.all([render(), inBrowser(approve)]).finally(() => lease.release());
      },
      { budget: { name: 'search', reserve: 0.5 } },
    );
    await scene.pause();
    for (const key of ['draft', 'report']) await run.claim(key).run(() => {}, { timeoutMs: BEFORE_EXPIRY_MS });
    assert.equal(await spent(scene), 0);
    await scene.job.send('ok', true);
    assert.deepEqual(await scene.finish(), ['page', true]);
  });

  test("ends the handler's other waits without an unhandled rejection", async (scene) => {
    const child = scene.rs.queue('child');
    await scene.start(async () => {
      const waits = [child(1), scene.rs.sleep('nap', '1h')];
      await receive('ok');
      await Promise.all(waits);
    });
    await scene.pause();
    assert.deepEqual(scene.server.warnings, []);
  });

  test('warns about a step that waits for the interrupted call', async (scene, t) => {
    const timeOut = holdTimers(t, 3_600_000);
    const program = () => {
      const approval = receive('ok');
      return step(() => approval, { name: 'publish' })();
    };
    const result = scene.run(program, { replayTimeout: 0.1, timeout: '1h', attempts: 1 });
    await eventually(() => scene.warned('needs a lock'));
    await timeOut();
    assert.match(await result, /exceeded its timeout/);
    assert.equal(scene.warned('needs a lock or a promise of code that has paused'), 1);
  });

  test('stops a replaced attempt when it tries to append', async (scene) => {
    const [began, resume] = [deferred(), deferred()];
    const slow = async () => {
      const { attempt, signal } = context();
      if (attempt === 1) await (began.resolve(signal), resume.promise);
      return attempt;
    };
    await scene.start(async () => scene.effects.push(await step(slow, { name: 'slow' })()), { concurrency: 2 });
    scene.serve();
    const signal = await began.promise;
    await scene.server.advance(60);
    await scene.job.result();
    resume.resolve();
    await eventually(() => signal.aborted);
    assert.deepEqual(scene.effects, [2]);
  });

  test('by a full space refuses a start, but takes the results after it', async (scene) => {
    const [{ proxy, client }, began, refused] = [await scene.proxied(), deferred(), deferred()];
    const full = json(429, { error: { code: 'RESOURCE_EXHAUSTED', message: 'full', details: { spaceFull: true } } });
    proxy.fault = ({ body }) =>
      body.includes('"act"') && scene.firstTime('act') ? (refused.resolve(), full) : undefined;
    const first = step(() => (scene.effects.push('first'), began.resolve(), refused.promise), { name: 'first' });
    scene.rs = client;
    const program = () => Promise.all([first(), began.promise.then(() => scene.act('second'))]).then(() => 'done');
    assert.equal(await scene.run(program, { attempts: 1 }), 'done');
    assert.deepEqual([scene.effects, scene.warned('found the space full')], [['first', 'second'], 1]);
  });
});

describe('a durable queue', () => {
  test('reads a history once if it resumes, writes twice for each step, and survives a lost response', async (scene) => {
    const { proxy, client } = await scene.proxied();
    [scene.rs, proxy.fault] = [client, nextRequest('/steps', 'lose-response')];
    await scene.runTwice(async () => {
      for (const n of range(20)) await scene.act(n);
    });
    const count = (route) => operations(proxy).filter((each) => each === route).length;
    assert.deepEqual([scene.effects, count('GET /tasks/*/steps'), count('POST /messages/*/steps')], [range(20), 1, 41]);
  });

  test('goes on if a job is purged as it resumes', async (scene) => {
    const { proxy, client } = await scene.proxied();
    const request = client.child('request', { key: 'erased' });
    const purged = deferred();
    proxy.fault = async ({ path, headers: { authorization } }) => {
      const [, space, token, id] = /(.*)\/tasks\/\w+\/steps.*token=((\w+)[\w.]+)/.exec(path) ?? [];
      if (!token) return;
      // Its lease ends unnoticed, as in an outage.
      const headers = { authorization, 'content-type': 'application/json' };
      const body = JSON.stringify({ token, delayMs: 60_000 });
      await fetch(`${proxy.url}${space}/messages/${id}/postpone`, { method: 'POST', headers, body });
      await request.stop();
      purged.resolve(await request.purge());
    };
    const handle = async (pauses) => {
      await scene.act(pauses);
      if (pauses) throw new RetryLater(0);
    };
    const queue = client.agent('notes', handle, { concurrency: 1 });
    await sdk.use(request, () => queue.send(true));
    const stop = new AbortController();
    const serving = client.serve({ signal: stop.signal });
    await purged.promise;
    await Promise.race([serving, queue(false)]);
    stop.abort();
    await serving;
    assert.deepEqual(scene.effects, [true, false]);
  });

  test('is the only one whose worker reads a history', async (scene) => {
    const { proxy, client } = await scene.proxied();
    scene.rs = client;
    assert.equal(await scene.run(() => scene.act('x'), { durable: false }), 'did x');
    assert.deepEqual(
      proxy.requests.filter(({ path, body }) => /steps|historyFormat/.test(path + body)),
      [],
    );
  });

  it('rejects invalid options', () => {
    const { once, queue } = sdk;
    for (const [define, message] of [
      [() => step(String, {}), /name is required/],
      [() => step(String, { name: 's', errors: [Declined, class Declined extends Error {}] }), /different names/],
      [() => queue('q', String, { replayTimeout: 5 }), /has no effect without durable/],
      [() => queue('q', String, { durable: true, replayTimeout: 0 }), /more than 0/],
      [() => queue('q', String, { version: 2 }), /version: has no effect without durable/],
      [() => queue('q', String, { durable: true, version: 0 }), /^version: /],
      [() => queue('q', once(String, { name: 's' }), { durable: true }), /no effect on a handler under once/],
    ]) {
      assert.throws(define, { name: 'ConfigError', message });
    }
  });
});
