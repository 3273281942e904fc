// The rules of replay, with the cases that the Python SDK is tested with.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { identify } from '../../dist/llm/replay.js';
import { History, Replay } from '../../dist/operations/durable/rules.js';
import { decode } from '../../dist/operations/durable/store.js';
import { cases } from '../support/fixtures.js';

const number = (record) => record?.number ?? null;

function load(given) {
  const [history, records] = [new History(), given.map((fields) => ({ parent: 0, body: {}, ...fields }))];
  records.forEach((record) => history.add(record));
  return { history, records };
}

/** Runs a line of a script, and returns everything that it can state. */
function observe(replay, records, line) {
  if ('request' in line) {
    const { record, guessed, note, restart } = replay.matchRequest(...line.request);
    const flags = Object.entries({ guessed, note: note?.ambiguous, restart }).filter(([, value]) => value);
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
      let replay = new Replay(history, 0);
      for (const line of script) {
        if ('scope' in line) replay = new Replay(history, line.scope);
        else if ('returned' in line) replay.noteReturned(records[line.returned - 1]);
        else assert.deepEqual(observe(replay, records, line), line);
      }
    });
  }
});

describe('a failure discards', () => {
  for (const { name, records, scope, unanswered, discarded } of cases('durable', 'failures')) {
    it(name, () => assert.deepEqual(load(records).history.toDiscard(scope, unanswered).map(number), discarded));
  }
});

it('the hashes of a request never change', () => {
  for (const { api, path, body, identity } of cases('durable', 'requests')) {
    assert.deepEqual(identify(api, path, body), identity);
  }
});

it('reads a stored body, unless its end is missing', () => {
  for (const [text, body] of cases('durable', 'bodies')) assert.deepEqual(decode(text) ?? null, body);
});
