// Equal steps on different objects keep their own results in a replay.

import assert from 'node:assert/strict';
import { it } from 'node:test';
import { RetryLater, step } from 'runstate-cluster-sdk';
import { History, Replay } from '../../../dist/durable/history/rules.js';
import { cases } from '../../support/fixtures.js';
import { test } from '../scene.js';

for (const { name, starts, calls } of cases('ties', 'replays')) {
  it(name, () => {
    const history = new History();
    for (const [at, body] of starts.entries()) {
      history.add({ number: at + 1, kind: 'step', parent: 0, body: { key: `a#${at + 1}`, ...body } });
    }
    const replay = new Replay(history, 0);
    for (const [at, call] of calls.entries()) {
      const traits = new Set(call.traits);
      const { key, start } = replay.matchCall('a', traits);
      assert.deepEqual([key, start?.number ?? null], [`a#${call.start ?? at + 1}`, call.start]);
      assert.equal(replay.guesses.isRefutedBy('a', traits, start), call.refutes ?? false);
      replay.guesses.note('a', traits, start);
    }
  });
}

class Clinic {
  token = crypto.randomUUID();
  status = 'idle';
  requests = 0;

  constructor(name) {
    this.name = name;
  }

  record = step(
    () => {
      this.status = this.status === 'idle' ? 'busy' : 'idle';
      return `${this.name} ${++this.requests}`;
    },
    { name: 'record' },
  );
}

const tool = step((_, { context }) => `${context.tenant} 1`, { name: 'tool' });
const CALLS = {
  this: (name) => new Clinic(name).record(),
  context: (tenant) => tool({}, { toolCallId: 'call_1', messages: [], context: { tenant } }),
};

for (const [what, call] of Object.entries(CALLS)) {
  test(`keeps the results of parallel calls in another order, by their ${what}`, async (s) => {
    const seen = await s.runTwice(async () => {
      const names = s.firstTime('pass') ? ['globex', 'acme'] : ['acme', 'globex'];
      return Object.fromEntries(await Promise.all(names.map(async (name) => [name, await call(name)])));
    });
    assert.deepEqual(seen, { acme: 'acme 1', globex: 'globex 1' });
  });
}

test('resumes with an object that its steps change', async (s) => {
  const seen = await s.runTwice(async () => {
    const clinic = new Clinic('acme');
    return [await clinic.record(), await clinic.record(), await clinic.record()];
  });
  assert.deepEqual(seen, ['acme 1', 'acme 2', 'acme 3']);
});

test('fails if a call has got the record of another object', async (s) => {
  const program = async () => {
    if (s.firstTime('pass')) {
      await new Clinic('globex').record();
      throw new RetryLater(0);
    }
    await s.act(await Promise.all([new Clinic('acme').record(), new Clinic('globex').record()]));
  };
  assert.match(await s.run(program, { attempts: 1 }), /step 'record' has equal calls on different objects/);
  assert.deepEqual(s.effects, []);
});
