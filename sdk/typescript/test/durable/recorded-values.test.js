// A step's result comes back with its types, and its record stays readable JSON.

import assert from 'node:assert/strict';
import { createHash } from 'node:crypto';
import { describe, it } from 'node:test';
import { inspect } from 'node:util';
import { runInNewContext } from 'node:vm';
import { step } from 'runstate-cluster-sdk';
import { NotJson, parse } from '../../dist/core/runtime/json.js';
import { recordValue, restoreValue } from '../../dist/durable/history/values.js';
import { LARGE, MemoryStore } from '../support/memory-store.js';
import { range } from '../support/server.js';
import { test } from './scene.js';

const NOON = '2027-01-08T12:00:00.000Z';
const KEYS = ['id', '7', '0', '', '__proto__', 'constructor', 'toJSON', 'length', 'types', 'typescript', '\ud83d'];
const PRIMITIVES = [
  ...[null, undefined, true, 0, -0, 0.0004, 2 ** 53, -1e300, NaN, Infinity, -Infinity],
  ...[0n, -5n, 2n ** 63n, '', 'NaN', NOON, '\ud83d'],
];
const ARRAY_TYPES = Object.getOwnPropertyNames(globalThis)
  .filter((name) => /^\w+\d+\w*Array$/.test(name))
  .map((name) => globalThis[name]);

function roundTrip(value, errors) {
  const { value: text, types } = JSON.parse(JSON.stringify(recordValue(value, errors)));
  return restoreValue(parse(text), types, errors);
}

/** Returns a value that follows from a seed. Some of its objects occur several times. */
function generate(seed) {
  let draws = 0;
  const bytes = (size) => createHash('shake256', { outputLength: size }).update(`${seed} ${draws++}`).digest();
  const below = (count) => bytes(4).readUInt32BE() % count;
  const pick = (choices) => choices[below(choices.length)];
  const buffer = () => new Uint8Array(bytes(8 * below(4))).buffer;
  const zoned = () =>
    new Temporal.ZonedDateTime(BigInt(below(4e9) - 3e9) * 1_999_999_937n, pick(['UTC', 'Europe/Berlin']));
  const leaves = [
    () => new Date(below(2e9) * 999),
    () => Object.assign(new RegExp(pick(['', 'a/b', '\\d+']), pick(['', 'giu'])), { lastIndex: below(3) }),
    () => new URL(`https://example.com/a b?page=${below(9)}#é`),
    () => new URLSearchParams({ query: 'a&b c', page: below(9) }),
    () => new Headers({ 'retry-after': below(9) }),
    () => bytes(9).subarray(below(9)),
    () => new (pick(ARRAY_TYPES))(buffer()).map((item) => (Number.isNaN(item) ? -Infinity : item)), // NaN has many encodings
    () => new DataView(buffer()),
    buffer,
    zoned,
    () => zoned()[pick(['toInstant', 'toPlainDate', 'toPlainTime', 'toPlainDateTime'])](),
    () => zoned().toPlainDate()[pick(['toPlainYearMonth', 'toPlainMonthDay'])](),
    () => Temporal.Duration.from({ months: below(2), minutes: below(200), milliseconds: below(5000) }),
    () => /(?<year>\d+)-(x)?/.exec(NOON),
  ];
  const earlier = [];
  const value = (depth) => {
    const members = () => range(below(5)).map(() => value(depth + 1));
    const object = () => Object.fromEntries(members().map((member) => [pick(KEYS), member]));
    const containers = [
      members,
      object,
      () => Object.setPrototypeOf(object(), null),
      () => Object.assign([], { [below(3)]: value(depth + 1) }),
      () => new Set(members()),
      () => new Map(members().map((key) => [key, value(depth + 1)])),
    ];
    const simple = [() => pick(PRIMITIVES), pick(leaves), () => earlier[below(earlier.length || 1)]];
    const made = pick(below(4) >= depth ? containers : simple)();
    earlier.push(made);
    return made;
  };
  return value(0);
}

/** Lists what `deepEqual` does not compare: the order of members, which objects are the same, and private state. */
function observe(value, seen = []) {
  if (typeof value !== 'object' || value === null) return value;
  if (seen.includes(value)) return `object ${seen.indexOf(value)}`;
  seen.push(value);
  const type = Object.prototype.toString.call(value);
  if (type.includes('Temporal.Duration')) return [String(value), value.minutes, value.milliseconds];
  if (/Temporal|URL/.test(type)) return [type, String(value), value.epochNanoseconds];
  const members = /Map|Set|Headers/.test(type) ? [...value.entries()] : Object.entries(value);
  return [type, members.flat().map((member) => observe(member, seen))];
}

describe('a recorded value', () => {
  it('comes back with the same types, order and shared objects', () => {
    for (const seed of range(200)) {
      const value = generate(seed);
      const restored = roundTrip(value);
      const message = `seed ${seed}: ${inspect(value)}`;
      assert.deepEqual(restored, value, message);
      assert.deepEqual(observe(restored), observe(value), message);
    }
  });

  it('keeps its stored form, and has no types if it is plain JSON', () => {
    assert.deepEqual(recordValue({ types: [[1, 'Date']] }), { value: '{"types":[[1,"Date"]]}' });
    const tags = new Set(['new']);
    const value = `{"at":"${NOON}","tags":["new"],"pdf":"JVBERg==","id":5,"again":["new"]}`;
    const types = JSON.parse('{"typescript":[[2,"Date"],[1,"Set"],[2,"Buffer"],[1,"bigint"],[1,3]]}');
    const row = { at: new Date(NOON), tags, pdf: Buffer.from('%PDF'), id: 5n, again: tags };
    assert.deepEqual(recordValue(row), { value, types });
  });

  it("is plain JSON if it has the Python SDK's types", () => {
    assert.deepEqual(restoreValue([NOON], { python: [[1, 'datetime']] }), [NOON]);
  });

  it('can be an invalid date, a proxy, or from another realm', () => {
    assert.equal(roundTrip(new Date(NaN)).getTime(), NaN);
    assert.deepEqual(roundTrip(new Proxy({ 1: 1, at: 1n }, { ownKeys: () => ['at', '1'] })), { 1: 1, at: 1n });
    assert.deepEqual(roundTrip(runInNewContext('new Map([[1, new Date(0)]])')), new Map([[1, new Date(0)]]));
  });

  it('has errors as they are recorded when thrown', () => {
    class Declined extends Error {}
    const errors = [new RangeError('no funds', { cause: 402 }), Object.assign(new Declined('expired'), { code: 54 })];
    assert.deepEqual(roundTrip(errors, [Declined]), errors);
    assert.doesNotMatch(recordValue(new Error('bad key sk-123'), [], ['sk-123']).value, /sk-123/);
  });

  it('is refused with the path of a part that cannot be restored', () => {
    const loop = new Set();
    for (const [value, problem] of [
      [new (class Cache extends Map {})(), ' is an instance of Cache'],
      [new (class URL {})(), ' is an instance of URL'],
      [new WeakMap(), ' is an instance of WeakMap'],
      [new Set([() => {}]), '[0] is a function'],
      [loop.add(loop), '[0] is a circular reference'],
    ]) {
      const isExpected = (error) => error instanceof NotJson && error.message === `result.row${problem}`;
      assert.throws(() => recordValue({ row: value }), isExpected, problem);
    }
  });
});

for (const [place, text, objects] of [
  ['its history', 'paper', 0],
  ['the payload store', LARGE, 1],
]) {
  test(`a job restores a row with a Date from ${place}, and steps shows it as JSON`, async (scene) => {
    const payloadStore = new MemoryStore();
    scene.rs = scene.server.client({ payloadStore });
    const row = { id: 17n, text, createdAt: new Date(NOON) };
    const insert = step(() => (scene.effects.push('insert'), row), { name: 'insert' });
    assert.deepEqual(await scene.runTwice(insert, { keepHistory: '1h' }), row);
    assert.deepEqual([scene.effects, payloadStore.objects.size], [['insert'], objects]);
    const [{ content }] = await scene.job.steps({ content: true });
    assert.deepEqual(content.result, { id: 17, text, createdAt: NOON });
  });
}

test('a step is identified by the dates and times in its arguments', async (scene) => {
  const times = [NOON, new Date(NOON), new Date(0), Temporal.PlainDate.from('2027-01-08')];
  const remind = step((name, { due }) => (scene.effects.push(name), due), { name: 'remind' });
  const program = async () => {
    const order = scene.again ? times.toReversed() : times;
    const results = await Promise.all(order.map((due) => remind('pay', { due })));
    return results.map((result, at) => result.constructor === order[at].constructor && `${result}` === `${order[at]}`);
  };
  assert.deepEqual(await scene.runTwice(program, { keepHistory: '1h' }), [true, true, true, true]);
  assert.equal(scene.effects.length, times.length);
});
