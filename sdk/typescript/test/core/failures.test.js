import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { test } from 'node:test';
import * as sdk from 'runstate-cluster-sdk';
import { classify } from '../../dist/core/work/verdicts.js';
import { parseEnd } from '../../dist/core/work/job-context.js';

const { errors, verdicts, blamed, ends } = JSON.parse(
  readFileSync(new URL('../../../fixtures/failures.json', import.meta.url), 'utf8'),
);

class Listed extends Error {}

const build = (name) => Object.assign(construct(name), { fixtureName: name });

function construct(name) {
  const { class: kind, members, cause, details, seconds = 3600, message = name } = errors[name];
  if (members) return new AggregateError(members.map(build));
  const fields = { details, ...(cause && { cause: build(cause) }) };
  if (kind === 'RetryLater') return Object.assign(new sdk.RetryLater(seconds), fields);
  if (kind === 'OnceFailedError') return new sdk.OnceFailedError(name, 3, fields);
  return new { ...sdk, Error, Listed }[kind](message, fields);
}

test('each error costs a job and a once key what the fixtures say', () => {
  assert.ok(verdicts.length > 0);
  for (const [name, flags, ...expected] of verdicts) {
    const circumstances = Object.fromEntries(flags.map((flag) => [flag, true]));
    const { job, once, cause } = classify(build(name), { ...circumstances, listed: (each) => each instanceof Listed });
    assert.deepEqual(JSON.parse(JSON.stringify([job, once, cause])), expected, `${name} ${flags}`);
  }
});

test('the error that decides is reported', () => {
  const listed = (each) => each instanceof Listed;
  const found = blamed.map(([name]) => [name, classify(build(name), { listed }).blamed.fixtureName]);
  assert.deepEqual(found, blamed);
});

test('a final error stays final if a disposal fails after it', () => {
  const error = new SuppressedError(build('ordinary'), build('non-retryable'));
  assert.equal(classify(error).job, 'fail');
});

test('the text of a lost lease says why the attempt has ended', () => {
  const parsed = ends.map(([kind, text]) => [kind, text, parseEnd(new sdk[kind](text))[0]]);
  assert.deepEqual(parsed, ends);
});

test('errors that contain themselves, or whose getters throw, are ordinary', () => {
  const group = new AggregateError([]);
  group.errors.push(new Error('member', { cause: group }), null);
  const hostile = Object.defineProperty(new Error('hostile'), 'cause', { get: assert.fail });
  for (const error of [group, hostile, undefined]) assert.equal(classify(error).job, 'retry');
});
