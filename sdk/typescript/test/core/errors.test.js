import assert from 'node:assert/strict';
import { test } from 'node:test';
import { fileURLToPath } from 'node:url';
import { build } from 'esbuild';
import * as sdk from 'runstate-cluster-sdk';
import { isOutage, isTransient, mapError, mayHaveApplied } from '../../dist/codes.js';
import { cases } from '../support/fixtures.js';

test('each server code has its class, status and retryable flag', () => {
  for (const [code, status, name, retryable] of cases('errors', 'codes')) {
    const error = mapError('failed', { code, status });
    assert.deepEqual(
      [error.code, error.status, error.constructor, error.retryable],
      [code, status, sdk[name], retryable],
    );
  }
});

test('large results and unknown codes get their class', () => {
  for (const [code, message, name] of cases('errors', 'messages')) {
    assert.equal(mapError(message, { code, status: 400 }).constructor, sdk[name], code);
  }
});

test('the exported classes have the base classes and default codes of the fixtures', () => {
  const kinds = new Set(Object.values(sdk).filter((kind) => kind.prototype instanceof sdk.RunstateError));
  const found = [...kinds].map((kind) => [kind.name, Object.getPrototypeOf(kind).name, new kind('failed').code]);
  assert.deepEqual(found.sort(), cases('errors', 'classes').sort());
  assert.equal(sdk.AuthenticationError, sdk.AuthError);
  assert.equal(sdk.WaitTimeoutError, sdk.TimeoutError);
});

test('names and stack traces survive minification', async () => {
  const entryPoints = [fileURLToPath(new URL('../../dist/index.js', import.meta.url))];
  const options = { bundle: true, minify: true, format: 'esm', platform: 'node', packages: 'external', write: false };
  const { outputFiles } = await build({ entryPoints, ...options });
  const minified = await import(`data:text/javascript,${encodeURIComponent(outputFiles[0].text)}`);
  assert.notEqual(minified.ConflictError.name, 'ConflictError');
  for (const [name] of [['RunstateError'], ...cases('errors', 'classes')]) {
    const error = new minified[name]('failed');
    assert.equal(error.name, name);
    assert.match(error.stack, new RegExp(`^${name}: failed\\n +at .*errors.test.js`));
  }
});

test('the bundle keeps the names of the exported classes', () => {
  for (const name of ['Job', 'Meter', 'Runstate']) assert.equal(sdk[name].name, name);
});

test('an error carries its fields, and has a cause only if one is given', () => {
  const cause = new Error('socket closed');
  const fields = { code: 'CLAIM_HELD', status: 409, requestId: 'req_1', retryAfter: 1.1, details: { holder: 'a' } };
  const error = new sdk.ConflictError('held', { ...fields, cause });
  assert.deepEqual({ ...error }, { ...fields, outcomeUnknown: false });
  assert.deepEqual([error.retryAfterMs, error.cause], [1100, cause]);

  const bare = new sdk.ConfigError('no key');
  assert.deepEqual([bare.status, bare.details, bare.retryAfterMs, 'cause' in bare], [0, {}, undefined, false]);
  assert.equal(new sdk.OnceFailedError('no such company', 3).attempts, 3);
  assert.equal(new sdk.TaskFailedError('no such file').reason, 'no such file');
});

test("isRunstateError rejects other errors that have an SDK error's name or code", () => {
  const others = [new DOMException('late', 'TimeoutError'), { code: 'CONFLICT' }, null];
  assert.deepEqual([new sdk.TimeoutError('late'), ...others].map(sdk.isRunstateError), [true, false, false, false]);
});

test('an outage is transient, but the error of a closed client is not', () => {
  const [outage, closed] = [new sdk.UnavailableError('down', { status: 503 }), new sdk.UnavailableError('closed')];
  assert.deepEqual([outage, closed].map(isOutage), [true, false]);
  const errors = [outage, new sdk.InternalError('bug'), new sdk.RateLimitError('slow'), closed, new Error('other')];
  assert.deepEqual(errors.map(isTransient), [true, true, true, false, false]);
});

test('a write may have been applied after an abort or an unknown outcome, but not after a rejection', () => {
  const signal = AbortSignal.abort('shutdown');
  const errors = [
    'shutdown',
    new sdk.UnavailableError('down', { outcomeUnknown: true }),
    new sdk.ConflictError('held'),
  ];
  assert.deepEqual(
    errors.map((error) => mayHaveApplied(error, signal)),
    [true, true, false],
  );
});
