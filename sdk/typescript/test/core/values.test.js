// JSON, keys, money and argument checks: the functions that need no server.

import assert from 'node:assert/strict';
import { describe, test } from 'node:test';
import { runInNewContext } from 'node:vm';
import { decimalToMinor, minorToDecimal } from 'runstate-cluster-sdk';
import {
  checkCount,
  checkName,
  checkOptions,
  durationMs,
  timeoutMs,
  timestamp,
  windowSeconds,
} from '../../dist/config/arguments.js';
import { canonicalJson, checkKey, hashArguments } from '../../dist/core/identity/keys.js';
import { NotJson, parse, stringify } from '../../dist/core/runtime/json.js';
import { formatAmount, parseAmount } from '../../dist/core/runtime/money.js';
import { parseBackoff } from '../../dist/queues/options.js';
import { cases } from '../support/fixtures.js';

const configError = (message) => ({ name: 'ConfigError', message });

describe('JSON', () => {
  test('plain values are written as JSON.stringify writes them', () => {
    const shared = { page: 1 };
    const value = { b: [1.5, -0, null, true, 'é\n😀'], a: { gone: undefined }, twice: [shared, shared], 7: 1e-7 };
    assert.equal(stringify(value, 'input'), JSON.stringify(value));
  });

  test('objects without a prototype or from another realm are plain', () => {
    const values = [Object.assign(Object.create(null), { a: 1 }), runInNewContext('({ a: [1] })')];
    assert.equal(stringify(values, 'input'), '[{"a":1},{"a":[1]}]');
  });

  test('a value without a JSON form is rejected with its path', () => {
    const loop = {};
    loop.self = loop;
    for (const [value, problem] of [
      [new Date(0), ' is an instance of Date'],
      [new Map([['a', 1]]), ' is an instance of Map'],
      [Buffer.from('pdf'), ' is an instance of Buffer'],
      [new (class Report {})(), ' is an instance of Report'],
      [Promise.resolve(), ' is an instance of Promise'],
      [NaN, ' is NaN'],
      [-Infinity, ' is -Infinity'],
      [undefined, ' is undefined'],
      [new Array(1), '[0] is undefined'],
      [{ toJSON: () => 1 }, '.toJSON is a function'],
      [Symbol('id'), ' is a symbol'],
      [loop, '.self is a circular reference'],
      ['😀'.slice(0, 1), ' is a string with half of a surrogate pair'],
      [{ '\ud83d': 1 }, ' is a string with half of a surrogate pair'],
    ]) {
      assert.throws(
        () => stringify({ pages: [0, value] }, 'input'),
        (error) => error instanceof NotJson && error.message.startsWith(`input.pages[1]${problem}`),
        problem,
      );
    }
  });

  test('deep nesting is rejected before the stack overflows', () => {
    const nested = (depth) => `${'['.repeat(depth)}9007199254740993${']'.repeat(depth)}`;
    assert.equal(stringify(parse(nested(900)), 'input'), nested(900));
    assert.throws(() => stringify(parse(nested(901)), 'input'), /nested over 900 levels deep/);
  });

  test('unsafe integers are read as bigints, and other numbers as numbers', () => {
    assert.equal(parse('1234567890123456789'), 1234567890123456789n);
    assert.deepEqual(parse('{"id": \n-9007199254740992}'), { id: -9007199254740992n });
    assert.deepEqual(parse('[9007199254740991, 9007199254740993, 1e20, 10000000000000000.0, 0.12345678901234568]'), [
      9007199254740991,
      9007199254740993n,
      1e20,
      1e16,
      0.12345678901234568,
    ]);
  });

  test('large numbers, bigints and digits in strings survive a round trip', () => {
    const id = '1234567890123456789';
    const value = { numbers: [2 ** 53, -1e20, 1e300], id: BigInt(id), [id]: [id, `"id":${id}`, '\\', `\\",${id}`] };
    assert.deepEqual(parse(stringify(value, 'input')), value);
  });

  test('a property named __proto__ stays a property', () => {
    const text = '{"__proto__":{"id":1234567890123456789}}';
    assert.equal(stringify(parse(text), 'input'), text);
  });

  test('an integer beyond the range of a number is exact, and the last of two equal keys counts', () => {
    assert.deepEqual(parse(`[${10n ** 400n}]`), [10n ** 400n]);
    assert.deepEqual(parse('{"id":9007199254740992,"id":9007199254740993}'), { id: 9007199254740993n });
  });
});

describe('keys', () => {
  test('digests match the fixtures', () => {
    for (const [args, digest] of cases('keys', 'digests')) assert.equal(hashArguments(args), digest);
  });

  test('canonical JSON matches the fixtures', () => {
    for (const [value, text] of cases('keys', 'canonical')) assert.equal(canonicalJson(value), text);
  });

  test('trailing undefined arguments and undefined properties do not count, but null does', () => {
    assert.equal(hashArguments(['acme', { depth: undefined }, undefined]), hashArguments(['acme', {}]));
    assert.equal(hashArguments([undefined]), hashArguments([]));
    assert.notEqual(hashArguments(['acme', null]), hashArguments(['acme']));
  });

  test('a bigint has the key of the equal number, and never that of another bigint', () => {
    assert.equal(hashArguments([5n, 2n ** 60n]), hashArguments([5, 2 ** 60]));
    const bases = [2n ** 53n, 2n ** 60n, -(2n ** 63n), 10n ** 21n, 10n ** 23n, 10n ** 400n];
    const integers = bases.flatMap((base) => Array.from({ length: 1200 }, (_, step) => base + BigInt(step - 600)));
    assert.equal(new Set(integers.map(canonicalJson)).size, integers.length);
  });

  test('an argument without a JSON form is rejected with its path and the remedy', () => {
    assert.throws(
      () => hashArguments([{ since: new Date() }]),
      configError(/arguments\[0\]\.since .* Date.*key option/),
    );
    assert.throws(() => hashArguments([undefined, 2]), configError(/arguments\[0\] is undefined/));
  });

  test('a custom key has 1 to 255 code points', () => {
    assert.equal(checkKey('😀'.repeat(255)), '😀'.repeat(255));
    for (const key of ['', 'x'.repeat(256), 5, undefined, Promise.resolve('acme')]) {
      assert.throws(() => checkKey(key), configError(/^key: must return a string of 1 to 255/));
    }
  });
});

describe('money', () => {
  test('float noise is dropped and real digits round up', () => {
    for (const [amount, exact] of cases('money', 'exact'))
      assert.equal(formatAmount(parseAmount(amount, 'cost')), exact);
  });

  test('token prices are exact as numbers', () => {
    for (let tokens = 1; tokens < 20_000_000; tokens += 9973) {
      assert.equal(parseAmount(tokens * 3.75e-8 + (tokens / 1e6) * 15, 'cost'), BigInt(tokens) * 15_037_500n);
    }
  });

  test('invalid amounts are rejected by name', () => {
    for (const amount of [...cases('money', 'invalid'), NaN, Infinity, undefined, -1n, Symbol('usd')]) {
      assert.throws(() => parseAmount(amount, 'cost'), configError(/^cost: must be an amount/));
      assert.throws(() => decimalToMinor(amount, 2), configError(/^amount: must be an amount/));
    }
  });

  test('minor units match the fixtures', () => {
    for (const [amount, scale, minor] of cases('money', 'toMinor')) assert.equal(decimalToMinor(amount, scale), minor);
    for (const [minor, scale, decimal] of cases('money', 'fromMinor'))
      assert.equal(minorToDecimal(minor, scale), decimal);
    for (const [amount, scale] of cases('money', 'tooPrecise')) {
      assert.throws(() => decimalToMinor(amount, scale), configError(/decimal places/));
    }
  });

  test('a missing scale or malformed minor units are rejected', () => {
    for (const scale of [undefined, -1, 1.5, '2']) {
      assert.throws(() => decimalToMinor('2.50', scale), configError(/^scale: /));
      assert.throws(() => minorToDecimal('250', scale), configError(/^scale: /));
    }
    for (const minor of ['', '2.50', '0x10', null, true]) {
      assert.throws(() => minorToDecimal(minor, 2), configError(/^minor: /));
    }
  });
});

describe('arguments', () => {
  test('durations match the fixtures', () => {
    for (const [duration, ms] of cases('durations', 'milliseconds')) assert.equal(durationMs(duration, 'lease'), ms);
    for (const duration of [...cases('durations', 'invalid'), NaN, Infinity, undefined, 30n, new Date()]) {
      assert.throws(() => durationMs(duration, 'lease'), configError(/^lease: .* is not a duration/));
    }
  });

  test('a Temporal.Duration is a duration, also as a backoff', () => {
    const duration = (text) => Temporal.Duration.from(text);
    assert.equal(durationMs(duration('P1W2DT3H0.0045S'), 'lease'), durationMs('1w2d3h4.5ms', 'lease'));
    assert.equal(parseBackoff(duration('PT0S'))(1), 0);
    assert.throws(() => durationMs(duration('-PT5M'), 'lease'), configError(/Temporal.Duration -PT5M is not a/));
  });

  test('months and years are ambiguous', () => {
    for (const duration of [...cases('durations', 'ambiguous'), new Temporal.Duration(0, 1)]) {
      assert.throws(() => durationMs(duration, 'lease'), configError(/^lease: .* is ambiguous/));
    }
  });

  test('a number that looks like milliseconds gets one hint for each option', (t) => {
    const { mock } = t.mock.method(process, 'emitWarning', () => {});
    for (const duration of [0, 30, 3600, 36_000, '30000s', 30_000, 5000]) durationMs(duration, 'timeout');
    assert.equal(windowSeconds(1000), 1000);
    assert.deepEqual(
      mock.calls.map((call) => call.arguments[0]),
      [
        "timeout: 30000 means 30000 seconds. If you meant milliseconds, write '30s'. Otherwise write '30000s'.",
        "per: 1000 means 1000 seconds. If you meant milliseconds, write '1s'. Otherwise write '1000s'.",
      ],
    );
  });

  test('windows match the fixtures', () => {
    for (const [per, seconds] of cases('durations', 'windows')) assert.equal(windowSeconds(per), seconds);
    for (const per of [...cases('durations', 'invalidWindows'), NaN, 60n, 'constructor']) {
      assert.throws(() => windowSeconds(per), configError(/^per: /));
    }
  });

  test('a timeout may be omitted, zero or infinite', () => {
    assert.deepEqual(
      [undefined, 0, Infinity].map((value) => timeoutMs(value, 30_000)),
      [30_000, 0, Infinity],
    );
  });

  test('a moment is a valid Date, an exact time of Temporal, or a string', () => {
    const zoned = Temporal.ZonedDateTime.from('2030-01-02T01:00[Europe/Berlin]');
    for (const moment of [new Date(Date.UTC(2030, 0, 2)), zoned, zoned.toInstant()]) {
      assert.equal(timestamp(moment, 'deadline'), '2030-01-02T00:00:00.000Z');
    }
    for (const moment of [new Date(NaN), Date.now(), null, zoned.toPlainDateTime()]) {
      assert.throws(() => timestamp(moment, 'deadline'), configError(/^deadline: must be a valid Date/));
    }
  });

  test('names and counts have bounds', () => {
    assert.equal(checkName('😀'.repeat(256), 'run'), '😀'.repeat(256));
    for (const name of ['', 'x'.repeat(257), 5]) assert.throws(() => checkName(name, 'run'), configError(/^run: /));
    for (const count of [0, 1.5, '3', NaN]) assert.throws(() => checkCount(count, 'max'), configError(/^max: /));
  });

  test('a misspelled option, or a bare value in place of the options, is rejected', () => {
    const check = (options) => () => checkOptions(options, ['deadline', 'signal'], 'run');
    assert.throws(check({ deadLine: '2h' }), configError(/unknown option 'deadLine'; use one of deadline, signal/));
    assert.throws(check({ signal: new AbortController() }), configError(/such as controller.signal/));
    const objects = [[], new Date(), new Temporal.Duration(), new Set(['a']), AbortSignal.abort(), Promise.resolve({})];
    for (const bare of ['2h', null, ...objects]) {
      assert.throws(check(bare), configError(/^run: expected an object/));
    }
  });
});
