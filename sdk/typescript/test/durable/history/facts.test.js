// A replay gets the same events, `once` results, timers and child runs, and its messages keep their recipients.

import assert from 'node:assert/strict';
import { describe } from 'node:test';
import { setImmediate } from 'node:timers/promises';
import { context, Meter, receive, RetryLater, step, use } from 'runstate-cluster-sdk';
import { Space } from '../../../dist/core/session/space.js';
import { HANG_SECONDS } from '../../support/server.js';
import { test } from '../scene.js';

const PLACES = { handler: (program) => program, step: (program) => step(program, { name: 'program' }) };

/** Returns a `once` function that returns 100 and then 900. By default, its result expires at once. */
function defineQuote({ rs }, options = { ttl: 0 }, wrap = (fn) => fn) {
  let calls = 0;
  return rs.once(
    wrap(() => 100 + 800 * calls++),
    { name: 'quote', ...options },
  );
}

async function emitted({ rs }) {
  await rs.emit('end');
  const found = [];
  for await (const { type, data } of rs.events({ types: ['progress', 'end'], after: 'start' })) {
    if (type === 'end') return found;
    found.push(data);
  }
}

describe('the facts of a history', { concurrency: true }, () => {
  for (const [place, inPlace] of Object.entries(PLACES)) {
    test(`let a replay of a ${place} add only the events that are new`, async (s) => {
      const order = { order: 2n ** 63n - 1n };
      const program = async () => {
        if (!s.again) await s.rs.emit('progress', { seconds: 1 }); // as if it reported its progress by the clock
        await s.rs.emit('progress', order);
        await receive('ok');
        await s.rs.emit('progress', order);
      };
      assert.equal(await s.restart(inPlace(program), { approve: true }), null);
      assert.deepEqual(await emitted(s), [{ seconds: 1 }, order, order]);
    });

    test(`return a replay of a ${place} to its child runs`, async (s) => {
      const buy = s.rs.once(() => void s.effects.push('bought'), { name: 'buy' });
      const program = async () => {
        const parts = [1, 2].map(() => s.rs.child('research', { tags: { phase: 'research' } }));
        await use(parts[0], async () => [await buy(), await receive('ok'), await buy()]);
        return new Set(await Promise.all(parts.map((part) => part.runId()))).size;
      };
      assert.equal(await s.restart(inPlace(program), { approve: true }), 2);
      assert.deepEqual(s.effects, ['bought', '|']);
    });
  }

  for (const stack of ['alone', 'outermost', 'innermost']) {
    test(`keep a result of once that has expired (${stack})`, async (s) => {
      const limit = (fn) => s.rs.limit('quotes', fn, { max: 100, per: 'minute' });
      const stored = defineQuote(s, { ttl: 0 }, stack === 'outermost' ? limit : undefined);
      const quote = stack === 'innermost' ? limit(stored) : stored;
      const program = async () => [await quote(), await receive('ok'), await quote()];
      assert.deepEqual(await s.restart(program, { approve: true }), [100, true, 900]);
    });
  }

  test('omit a result of once that no record has followed', async (s) => {
    const quote = defineQuote(s);
    const program = async () => {
      const price = await quote();
      await s.rs.emit('progress');
      if (price === 100) throw new RetryLater(0);
      return price;
    };
    assert.equal(await s.run(program), 900);
    assert.deepEqual(await emitted(s), [{}]);
  });

  test('keep a replay from forgetting a result again', async (s) => {
    const quote = defineQuote(s, {});
    const program = async () => [await quote.forget(), await quote(), await receive('ok'), await quote()];
    assert.deepEqual(await s.restart(program, { approve: true }), [false, 100, true, 100]);
  });

  test('keep the results of once with their runs in any order', async (s) => {
    const whose = s.rs.once(() => context().run.key, { name: 'whose', ttl: 0 });
    const program = async () => {
      const found = {};
      for (const key of s.again ? ['globex', 'acme'] : ['acme', 'globex']) {
        found[key] = await use(s.rs.child('customer', { key }), () => whose());
      }
      await receive('ok');
      return found;
    };
    assert.deepEqual(await s.restart(program, { approve: true }), { acme: 'acme', globex: 'globex' });
  });

  test('let a replay pass through a child run that it has finished', async (s) => {
    const quote = defineQuote(s);
    const program = async () => {
      const part = s.rs.child('research');
      const price = await use(part, () => quote());
      await part.emit('progress');
      await part.sleep('nap', 0);
      await part.finish();
      await receive('ok');
      return price;
    };
    assert.equal(await s.restart(program, { approve: true, attempts: 1 }), 100);
  });

  test('let branches swap their child runs without repeating anything', async (s) => {
    const buy = s.rs.once((name) => void s.effects.push(name), { name: 'buy' });
    const branch = async (name) => {
      if (s.firstTime(`delay ${name}`) === (name === 'a')) await setImmediate(); // which decides the order
      await use(s.rs.child('part'), async () => {
        await buy(name);
        await buy('a bag');
        await s.rs.emit('progress', { name });
      });
    };
    const program = async () => {
      await Promise.all(['a', 'b'].map(branch));
      if (s.firstTime('pass')) throw new RetryLater(0);
      return 'done';
    };
    assert.equal(await s.run(program), 'done');
    assert.deepEqual(s.effects.toSorted(), ['a', 'a bag', 'a bag', 'b']);
    assert.equal((await emitted(s)).length, 2);
  });

  test('give a retry from the start a new child run', async (s) => {
    const program = async () => {
      s.effects.push(await s.rs.child('research').runId());
      throw new Error('a bug');
    };
    await s.run(program, { attempts: 2 });
    await s.job.retry({ fromStep: 0 });
    await s.finish();
    assert.deepEqual(
      s.effects.map((id) => s.effects.indexOf(id)),
      [0, 0, 2, 2],
    );
  });
});

describe('each sleep of each job', () => {
  for (const durable of [false, true]) {
    test(`has a timer that its next attempt finds (durable ${durable})`, async (s, t) => {
      const call = t.mock.method(Space.prototype, 'call');
      const handle = async (customer) => {
        await s.rs.sleep('n'.repeat(256), 0);
        await s.rs.sleep('n'.repeat(256), 0);
        if (s.firstTime(customer)) throw new Error('the database is down');
      };
      const queue = s.define(handle, { durable });
      s.serve({}, s.rs);
      for (const customer of ['acme', 'globex']) await (await queue.send(customer)).result({ timeout: HANG_SECONDS });
      const requests = call.mock.calls.map((each) => each.arguments);
      const timers = requests.filter(([route]) => route === 'PUT /timers/by-name/{name}').map(([, parts]) => parts);
      assert.equal(new Set(timers.map(({ params }) => params.name)).size, 4);
      assert.ok(timers.every(({ body }) => body.temporary));
    });
  }
});

describe('equal messages', { concurrency: true }, () => {
  for (const verb of ['send', 'offer']) {
    test(`keep their recipients if a replay changes their order (${verb})`, async (s) => {
      const readers = s.rs.queue('readers', () => receive('news'), { durable: true });
      const ids = [(await readers.send('acme')).id, (await readers.send('globex')).id];
      const send = (id) => readers.job(id)[verb]('news', 'hello');
      const program = async () => {
        if (s.firstTime('pass')) {
          await send(ids[0]);
          throw new RetryLater(0);
        }
        await Promise.all(ids.toReversed().map(send));
      };
      assert.equal(await s.run(program), null);
      for (const id of ids) assert.equal((await s.server.http('GET', `/tasks/${id}/steps`)).messages.length, 1);
    });
  }
});

describe('a paid call that cannot be recorded', { concurrency: true }, () => {
  for (const [place, inPlace] of Object.entries(PLACES)) {
    for (const what of ['/images/generations', '/audio/speech', '/rerank', 'meter.endpoint']) {
      test(`needs a step (${what} in a ${place})`, async (s) => {
        const pay = () => (s.effects.push('paid'), Response.json({}));
        const meter = new Meter('media', { rpm: 100, runstate: s.rs, fetch: pay });
        const call = () =>
          what === 'meter.endpoint'
            ? meter.endpoint('http://provider.test', pay)
            : meter.fetch(`http://provider.test/v1${what}`, { method: 'POST', body: '{}' });
        const result = await s.run(inPlace(async () => void (await call().catch(() => {})))); // as a framework does
        assert.equal(String(result).includes(`${what}, so each replay would pay again`), place === 'handler');
        assert.deepEqual([s.effects, (await s.job.status()).attempt], [place === 'step' ? ['paid'] : [], 1]);
      });
    }
  }
});
