// A replay restores what a step has changed in the context of its agent framework, or the job fails.

import assert from 'node:assert/strict';
import { EventEmitter } from 'node:events';
import { describe, it } from 'node:test';
import { receive, RetryLater, step } from 'runstate-cluster-sdk';
import { ChangedArguments, ChangeLog } from '../../dist/durable/state/changed-arguments.js';
import { test } from './scene.js';

class Cart {
  items = [];
}

const contextOf = (context) => ({ toolCallId: `${Math.random()}`, messages: [], context });
const watch = (value, log) =>
  new ChangedArguments('book', [['context', { value, inContext: true, view: () => value }]], log);

/** Returns the job's result after one replay. */
function restartOnce(s, program) {
  let runs = 0;
  return s.run(async () => {
    await program(runs++ > 0);
    if (runs === 1) throw new RetryLater(0);
  });
}

/** A tool that is no step, and writes after its step has returned. */
async function assign(s, { context }, seat) {
  await s.act(seat);
  context.seats.push(seat);
  context.cents += 100;
}

describe('a step that changes its context', { concurrency: true }, () => {
  test('has the changes of instances and maps repeated', async (s) => {
    const add = step(
      (item, { context }) => {
        s.effects.push(item);
        context.cart.items.push(item);
        context.prices.set(item, 4);
      },
      { name: 'add' },
    );
    const program = async () => {
      const data = { cart: new Cart(), prices: new Map() };
      await add('tea', contextOf(data));
      return [data.cart.items, [...data.prices]];
    };
    assert.deepEqual([await s.runTwice(program), s.effects], [[['tea'], [['tea', 4]]], ['tea']]);
  });

  it('records no unchanged value, private property or state of a client', () => {
    const booking = { apiKey: 'sk-secret', client: new EventEmitter(), _cache: {} };
    const changes = watch(booking, new ChangeLog('job'));
    booking.client.token = 'second';
    booking._cache.fare = 1;
    booking.cents = 900;
    assert.deepEqual(changes.describe(), { changes: '[["context","cents",900]]', lost: undefined });
  });

  it('records nothing of an object that another job uses', () => {
    const cache = {};
    const calls = ['acme', 'globex'].map((job) => watch({ cache }, new ChangeLog(job)));
    cache.globex = 'salaries';
    for (const each of calls) assert.deepEqual(each.describe(), { changes: undefined, lost: undefined });
  });

  for (const Kind of [Cart, EventEmitter]) {
    test(`fails the job for a new ${Kind.name}, which cannot be stored`, async (s) => {
      const shop = step((_, { context }) => void (context.extra = new Kind()), { name: 'shop' });
      const error = await s.run(() => shop('tea', contextOf({})));
      assert.match(error, /context\["extra"] has changed while step 'shop' ran/);
    });
  }

  test('lets a step open a client on demand in a private property', async (s) => {
    const connect = step(
      (_, { context }) => {
        context._client = new EventEmitter();
        context.cart._client = new EventEmitter();
        context.cart.total = 4;
      },
      { name: 'connect' },
    );
    const program = async () => {
      const cart = new Cart();
      await connect('db', contextOf({ cart }));
      return [cart.items, cart.total];
    };
    assert.deepEqual(await s.runTwice(program), [[], 4]);
  });

  test('shares it with a step that starts after it has written, and ends before it', async (s) => {
    const [written, held] = [Promise.withResolvers(), Promise.withResolvers()];
    const hold = step(
      async (seat, { context }) => {
        context.busy++;
        context.seats.push(seat);
        written.resolve();
        if (seat === '12A') await held.promise;
        context.busy--;
      },
      { name: 'hold' },
    );
    const program = async () => {
      const ctx = contextOf({ seats: [], busy: 0 });
      await Promise.all([hold('12A', ctx), written.promise.then(() => hold('12B', ctx)).then(held.resolve)]);
      return ctx.context;
    };
    assert.deepEqual(await s.runTwice(program), { seats: ['12A', '12B'], busy: 0 });
  });

  it('writes to the copy that the last outcome has restored', () => {
    const run = (end) => {
      const [data, log] = [{}, new ChangeLog('job')];
      const [first, second] = [watch(data, log), watch(data, log)];
      end(first, () => (data.seats = ['12A']));
      const third = watch(data, log);
      end(second, () => data.seats.push('12B'));
      end(third, () => data.seats.push('12C'));
      return data;
    };
    const outcomes = [];
    run((call, change) => (change(), outcomes.push(call.describe())));
    assert.deepEqual(
      run((call) => call.restore(outcomes.shift())),
      { seats: ['12A', '12B', '12C'] },
    );
  });

  test('repeats no write of a parallel tool', async (s) => {
    const look = step(() => {}, { name: 'look' });
    const program = async () => {
      const ctx = contextOf({ seats: [], cents: 0 });
      await Promise.all([assign(s, ctx, 'A'), look('fares', ctx), assign(s, ctx, 'B')]);
      await s.ask('reply');
      return ctx.context;
    };
    assert.deepEqual(await s.runTwice(program), { seats: ['A', 'B'], cents: 200 });
  });

  test('fails the replay if a parallel tool adds to the same number', async (s) => {
    const pay = step((_, { context }) => void (context.cents += 100), { name: 'pay' });
    const program = () => {
      const ctx = contextOf({ seats: [], cents: 0 });
      return Promise.all([assign(s, ctx, '12A'), pay('fee', ctx)]);
    };
    assert.match(await restartOnce(s, program), /\["cents"] has changed while step 'pay' ran/);
  });

  for (const [kind, change] of Object.entries({
    seats: (data) => data.seats.push('12A'),
    cents: (data) => data.cents++,
  })) {
    test(`fails the replay if a slow tool repeats the change of ${kind} that it has recorded`, async (s) => {
      const look = step(() => {}, { name: 'look' });
      const program = async (isReplay) => {
        const ctx = contextOf({ seats: [], cents: 0 });
        const looking = look('fares', ctx);
        if (isReplay) await looking;
        change(ctx.context);
        await looking;
        await s.ask('reply');
      };
      assert.match(await restartOnce(s, program), new RegExp(`"${kind}".* has changed while step 'look' ran`));
    });
  }

  for (const writesFirst of [false, true]) {
    test(`adds nothing twice if it writes ${writesFirst ? 'before' : 'after'} a wait beside a writer`, async (s) => {
      const asking = Promise.withResolvers();
      const upgrade = step(
        async (_, { context }) => {
          if (writesFirst) context.cents += 50;
          asking.resolve();
          await receive('ok');
          if (!writesFirst) context.cents += 50;
        },
        { name: 'upgrade' },
      );
      const pay = step((_, { context }) => asking.promise.then(() => (context.cents += 100)), { name: 'pay' });
      const program = async () => {
        const ctx = contextOf({ cents: 0 });
        await Promise.all([upgrade('12A', ctx), pay('fee', ctx)]);
        return ctx.context.cents;
      };
      const expected = writesFirst ? /\["cents"] has changed while step 'pay' ran/ : /^150$/;
      assert.match(String(await s.restart(program, { approve: true })), expected);
    });
  }
});
