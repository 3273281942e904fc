// The rules of replay, with the cases that the Python SDK is tested with.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import {
  EarlierRequests,
  identify,
  replayedHeaders,
  secretsOf,
} from '../../../dist/llm/adapters/recording/recorded-form.js';
import { withoutStaleThinking } from '../../../dist/llm/adapters/recording/replay.js';
import * as exceptions from '../../../dist/durable/history/exceptions.js';
import { History, Replay } from '../../../dist/durable/history/rules.js';
import { decode } from '../../../dist/durable/history/store.js';
import { backOff } from '../../../dist/durable/state/identity.js';
import { stepKey } from '../../../dist/durable/step.js';
import { cases } from '../../support/fixtures.js';

const number = (record) => record?.number ?? null;

function load(given) {
  const [history, records] = [new History(), given.map((fields) => ({ parent: 0, body: {}, ...fields }))];
  records.forEach((record) => history.add(record));
  return { history, records };
}

/** Runs a line of a script, and returns everything that it can state. */
function observe(replay, records, line, matches) {
  if ('request' in line) {
    const [request, conversation, tools, ...second] = line.request;
    matches.push(replay.matchRequest(request, [conversation, ...second], tools));
    const { record, guessed, note, restart } = matches.at(-1);
    const flags = Object.entries({ guessed, note, restart }).filter(([, value]) => value);
    return { request: line.request, record: number(record), ...Object.fromEntries(flags) };
  }
  if ('call' in line) {
    const { key, start, outcome } = replay.matchCall(line.call);
    return { call: line.call, key, start: number(start), outcome: number(outcome) };
  }
  const state = {
    awaited: number(replay.awaited),
    stuck: replay.toDiscardIfStuck().map(number),
    nextStart: number(replay.nextStart()),
    mayReturn: records.filter((record) => replay.isNext(record)).map(number),
    live: replay.isNext(undefined),
  };
  return Object.fromEntries(Object.keys(line).map((name) => [name, state[name]]));
}

describe('at a replay', () => {
  for (const { name, records: given, script } of cases('durable', 'replays')) {
    it(name, () => {
      const { history, records } = load(given);
      const matches = [];
      let replay = new Replay(history, 0);
      for (const line of script) {
        if ('routine' in line) replay = new Replay(history, line.routine);
        else if ('returned' in line) replay.noteReturned(records[line.returned - 1]);
        else if ('failed' in line) replay.noteFailed(matches.at(-1));
        else assert.deepEqual(observe(replay, records, line, matches), line);
      }
    });
  }
});

describe('a failure discards', () => {
  for (const { name, records, routine, unanswered, discarded } of cases('durable', 'failures')) {
    it(name, () => assert.deepEqual(load(records).history.toDiscard(routine, unanswered).map(number), discarded));
  }
});

it('the hashes of a request never change', () => {
  const earlier = new EarlierRequests(); // which lets a repetition reuse the messages and the state of the hashes
  for (const { api, path, body, identity } of cases('durable', 'requests').flatMap((each) => [each, each, each])) {
    const shared = earlier.items.share(structuredClone(body), JSON.stringify(body).length);
    const { request, conversations, tools } = identify(api, path, shared, earlier);
    assert.deepEqual([request, conversations[0], tools, conversations[1]], identity);
  }
});

it('the second hash of a conversation survives only harmless changes', () => {
  for (const { name, api, before, after, same } of cases('durable', 'changes')) {
    const [first, second] = [before, after].map((request) => identify(api, ...request).conversations[1]);
    assert.equal(first === second, same, name);
  }
});

it('a job has the version of its newest call, unless it tries another', () => {
  for (const { name, records, task, worker, own, runs } of cases('durable', 'versions')) {
    assert.deepEqual(load(records).history.versions(task, worker), { own, runs }, name);
  }
});

it('a replay shortens only a delay that clients wait out', () => {
  for (const { status, headers, retryAfterMs } of cases('durable', 'delays')) {
    const added = retryAfterMs && { 'retry-after-ms': retryAfterMs };
    assert.deepEqual(replayedHeaders(status, headers), { ...headers, ...added });
  }
});

it('drop_block is added only where it applies', () => {
  const change = (thinking, headers, rejection = 'The block is bound to a different conversation.') => {
    const [url, content] = [new URL('http://provider.test/v1/messages'), JSON.stringify({ model: 'm', thinking })];
    return withoutStaleThinking({ url, headers: new Headers(headers), content }, rejection);
  };
  for (const { before, after } of cases('durable', 'thinking')) {
    assert.deepEqual(JSON.parse(change(before ?? undefined)?.body ?? 'null'), after && { model: 'm', thinking: after });
  }
  assert.equal(change(undefined, { authorization: 'AWS4-HMAC-SHA256 Credential=none' }), undefined);
  assert.equal(change(undefined, {}, 'max_tokens is too large'), undefined);
});

it('reads a stored body, unless its end is missing', () => {
  for (const [text, body] of cases('durable', 'bodies')) assert.deepEqual(decode(text) ?? null, body);
});

it('the key of a started step never changes', () => {
  for (const each of cases('durable', 'keys')) assert.equal(stepKey(each.history, each), each.key);
});

it('only a credential is a secret', () => {
  for (const { name, isSecret } of cases('durable', 'credentials')) {
    assert.equal(secretsOf('http://provider.test', { [name]: 'order-2027-0017' }).length > 0, isSecret, name);
  }
});

it('the headers that a signature names are no secrets', () => {
  const authorization = 'AWS4-HMAC-SHA256 Credential=AKIAEXAMPLE, SignedHeaders=host;x-amz-date, Signature=0123456789';
  const secrets = secretsOf('http://provider.test', { authorization });
  assert.deepEqual(secrets, ['AWS4-HMAC-SHA256', 'Credential=AKIAEXAMPLE', 'Signature=0123456789']);
});

it('an error keeps its names and numbers, but no secret', () => {
  const error = Object.assign(new Error(), { data: { customer: 12345678, id: 2n ** 63n, quoted: ['key 12345678'] } });
  const { data } = exceptions.rebuild(exceptions.describe(error, [], ['12345678', 'customer']));
  assert.deepEqual(data, { ...error.data, quoted: ['key [redacted]'] });
});

it('the delay of a later version doubles, and is the longest for jobs beyond the limit', () => {
  const delays = new Map();
  assert.deepEqual(
    Array.from({ length: 8 }, () => backOff('first', delays)),
    [5, 10, 20, 40, 80, 160, 300, 300],
  );
  const others = Array.from({ length: 10_000 }, (_, job) => backOff(`job ${job}`, delays));
  assert.deepEqual([...others.slice(-2), delays.size], [5, 300, 10_000]);
});
