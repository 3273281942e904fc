// A replay restores what a step has changed in its arguments, or the job fails.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { RetryLater, step } from 'runstate-cluster-sdk';
import { ChangedArguments, ChangeLog } from '../../dist/durable/state/changed-arguments.js';
import { test } from './scene.js';

const watch = (value) => new ChangedArguments('change', [['arguments[0]', { value }]], new ChangeLog('job'));

/** Returns an argument after a change, another after its replay, and the path of a change that was lost. */
function replayed(value, change) {
  const [first, second] = [structuredClone(value), structuredClone(value)];
  const live = watch(first);
  change(first);
  return { first, second, lost: watch(second).restore(live.describe()) };
}

describe('a step that changes its arguments', { concurrency: true }, () => {
  it('has the changes of arrays and objects repeated', () => {
    for (const [value, change] of [
      [[], (cart) => cart.push('paper', { ids: [2n ** 63n, 0.0004], part: 'a', note: null })],
      [[3, 1, 2], (numbers) => numbers.sort()],
      [[3, 1, 2], (numbers) => numbers.splice(0, 2)],
      [{ a: 1, b: 2 }, (cache) => delete cache.a && (cache.a = 1)],
      [{ rows: [{ amount: 1 }] }, ({ rows }) => (rows[0].amount = 2)],
      [{}, (order) => (order.seats = new Map([[12, new Set(['A'])]]))],
    ]) {
      const { first, second, lost } = replayed(value, change);
      assert.deepEqual([Object.entries(second), lost], [Object.entries(first), undefined], String(change));
    }
  });

  it("keeps the caller's objects in a sorted array", () => {
    const largest = { amount: 9 };
    const { second } = replayed({ rows: [largest, { amount: 1 }], largest }, ({ rows }) => rows.reverse());
    assert.equal(second.rows[1], second.largest);
  });

  it('keeps a new object in two places one object', () => {
    const { second } = replayed({}, (value) => (value.orders = [(value.last = {})]));
    assert.equal(second.last, second.orders[0]);
  });

  it('has any other change named', () => {
    assert.equal(replayed({}, (order) => (order.due = new WeakSet())).lost, 'arguments[0]["due"]');
    assert.equal(replayed([1, 2], (numbers) => (numbers[0] = undefined)).lost, 'arguments[0][0]');
  });

  test('passes them on to the replay, even if it has failed', async (s) => {
    const fill = step((cart) => s.effects.push('fill') && cart.push('paper'), { name: 'fill' });
    const addToner = step((cart) => cart.push('toner') && Promise.reject(new Error('no ink')), { name: 'addToner' });
    const program = async () => {
      const cart = [];
      await fill(cart);
      await addToner(cart).catch(() => s.act(cart.join()));
      return cart;
    };
    assert.deepEqual(await s.runTwice(program), ['paper', 'toner']);
    assert.deepEqual(s.effects, ['fill', 'paper,toner']);
  });

  test('keeps the types of the new values', async (s) => {
    const payment = { cents: 5n, paidAt: new Date(0) };
    const pay = step((order) => void Object.assign(order, payment), { name: 'pay' });
    const program = async () => {
      const order = {};
      await pay(order);
      return order;
    };
    assert.deepEqual(await s.runTwice(program), payment);
  });

  const pay = step((order) => void (order.receipts = new WeakMap()), { name: 'pay' });

  it('loses the change of a date in place', () => {
    assert.equal(replayed({ due: new Date(0) }, ({ due }) => due.setTime(1)).lost, 'arguments[0]["due"]');
  });

  test('fails the job at once if a replay would lose one', async (s) => {
    const program = () => pay({}).then(() => s.act('ship'));
    assert.match(await s.run(program), /arguments\[0]\["receipts"] has changed while step 'pay' ran/);
    assert.deepEqual([(await s.job.status()).attempt, s.effects], [1, []]);
  });

  test('fails the replay if that was in a branch', async (s) => {
    const program = async () => {
      await Promise.all([pay({ number: 1 }), pay({ number: 2 })]);
      s.effects.push('paid');
      throw new RetryLater(0);
    };
    assert.match(await s.run(program), /has changed while step 'pay' ran/);
    assert.deepEqual(s.effects, ['paid']);
  });

  test('shares an argument with parallel branches', async (s) => {
    const program = async () => {
      const order = { steps: 0, lines: [] };
      const ends = [0, 1, 2].map(() => Promise.withResolvers());
      const count = step((order, at) => Promise.resolve(ends[at - 1]?.promise).then(() => order.steps++), {
        name: 'count',
      });
      const branch = async ({ resolve }, at) => {
        await count(order, at);
        order.last = new Set([at]);
        order.lines.push(at);
        resolve();
      };
      await Promise.all(ends.map(branch));
      return order;
    };
    assert.deepEqual(await s.runTwice(program), { steps: 3, lines: [0, 1, 2], last: new Set([2]) });
  });
});
