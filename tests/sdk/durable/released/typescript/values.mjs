// Scenarios of what format 6 records about a step: the types of its result, its changes and its traits.

import { setTimeout as sleep } from 'node:timers/promises';
import { RetryLater, step } from 'runstate-cluster-sdk';
import { act, describe, effect, PHASE, REPORT, scenario, waitUntil } from './scenario.mjs';

let passes = 0;

/** Returns a value with its types as JSON. Unlike `inspect`, it does not depend on the version of Node. */
export function show(value) {
  if (typeof value !== 'object' || value === null) return `${typeof value} ${Object.is(value, -0) ? '-0' : value}`;
  if (value instanceof Error) return describe(value);
  const type = value.constructor?.name ?? 'no prototype';
  if (value instanceof ArrayBuffer) return [type, ...new Uint8Array(value)];
  if (value instanceof DataView) return [type, ...new Uint8Array(value.buffer, value.byteOffset, value.byteLength)];
  if (value instanceof RegExp) return [type, String(value)];
  if (value[Symbol.iterator] && !Array.isArray(value)) return [type, ...Array.from(value, show)];
  return [type, value.toJSON?.() ?? Object.entries(value).map(([name, each]) => [name, show(each)])];
}

async function builtInTypes() {
  function collect() {
    const shared = { note: effect('collect values') };
    return [
      [shared, shared],
      [undefined, { absent: undefined }, 5n, 2n ** 70n, -0, NaN, -Infinity],
      [
        new Date(0),
        Temporal.ZonedDateTime.from('2027-10-31T02:30+01:00[Europe/Oslo]'),
        Temporal.Duration.from('PT90M'),
      ],
      [Temporal.Instant.fromEpochNanoseconds(17n), Temporal.PlainDate.from('2027-01-09')],
      [new URL('https://example.com/ë'), new URLSearchParams('a=1&a=2'), /ë+/giu, new Headers({ a: '1' })],
      [new Map([[new Date(1), new Set([1n])]]), new Float32Array([0.25]), new BigInt64Array([1n])],
      [Buffer.from([255, 0]), new Uint8Array([254]), new ArrayBuffer(1), new DataView(new ArrayBuffer(2), 1)],
      [Object.assign(Object.create(null), { a: 1 }), Object.assign(new Array(2), { 1: 'b', index: 3 })],
      new RangeError('over the limit', { cause: new Error('full') }),
    ];
  }
  const result = await step(collect, { name: 'collect' })();
  return [show(result), result[0][0] === result[0][1]];
}

async function typedArguments() {
  const remind = step(() => effect('remind on a date'), { name: 'remind' });
  return remind(new Date(0), Temporal.PlainDate.from('2027-01-09'));
}

async function changedArguments() {
  function tidy(cart) {
    cart.items.sort((a, b) => a.price - b.price).pop();
    delete cart.coupon;
    cart.added = { note: effect('tidy the cart'), at: new Date(0), ids: [5n] };
  }
  const cheap = { price: 1 };
  const cart = { coupon: 'spring', items: [{ price: 3 }, { price: 2 }, cheap] };
  await step(tidy, { name: 'tidy' })(cart);
  return [show(cart), cart.items[0] === cheap];
}

async function changedContext() {
  function pack(_, { context: order }) {
    order.parcels.push((order.last = { note: effect('pack the order') }));
    order.tags.add('packed').delete('new');
    order.prices.set(17, new Map([['net', new Set([5n])]]));
  }
  const order = { parcels: [], tags: new Set(['new']), prices: new Map() };
  await step(pack, { name: 'pack' })('order', { toolCallId: `call in ${PHASE}`, context: order });
  return [show(order), order.last === order.parcels[0]];
}

/** No outcome can restore an error, but the other branch changes it again in the replay. */
async function lostChange() {
  let hasStarted = false;
  const article = { title: 'Tides' };
  async function count(_) {
    hasStarted = true;
    await waitUntil(() => REPORT.effects.includes('show the tags'));
    return effect('count the tags');
  }
  async function addTag() {
    await waitUntil(() => PHASE !== 'park' || hasStarted);
    await act('choose a tag');
    article.tags = new Error('no tags');
    return act('show the tags');
  }
  return [await Promise.all([step(count, { name: 'count' })(article), addTag()]), show(article)];
}

/** The branches start in the opposite order in the replay. */
async function equalSteps() {
  function read() {
    return effect(`balance of ${this.name}`);
  }
  const readBalance = step(read, { name: 'readBalance' });
  const names = PHASE === 'park' ? ['acme', 'globex'] : ['globex', 'acme'];
  return Object.fromEntries(await Promise.all(names.map(async (name) => [name, await readBalance.call({ name })])));
}

/** Every replay has the opposite order. Without its note, the second worker would outlast the program. */
async function overtakenStep() {
  passes += 1;
  const isFirstPass = PHASE === 'park' && passes === 1;
  const results = [];
  async function branch(label, isFirst) {
    while (!isFirst && results.length === 0) await sleep(20);
    results.push(await act(label));
  }
  await Promise.all([branch('wash', isFirstPass), branch('dry', !isFirstPass)]);
  await act('fold');
  if (isFirstPass) throw new RetryLater(0.02);
  await act('put away');
  return results;
}

export default {
  'built-in types': scenario({ before: builtInTypes }),
  'typed arguments': scenario({ before: typedArguments }),
  'changed arguments': scenario({ before: changedArguments }),
  'changed context': scenario({ before: changedContext }),
  'lost change': scenario({ before: lostChange }),
  'equal steps on different objects': scenario({ before: equalSteps }),
  'overtaken step': scenario({ before: overtakenStep, inStep: false, queue: 'patient' }),
};
