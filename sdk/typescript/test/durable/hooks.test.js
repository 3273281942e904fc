// A queue's `onFailure` hook learns of each job that ends without success, and can undo its steps.

import assert from 'node:assert/strict';
import { setTimeout as sleep } from 'node:timers/promises';
import { ask, context, NonRetryableError, step, testing, use } from 'runstate-cluster-sdk';
import { deferred, eventually } from '../support/server.js';
import { FREQUENT_CHECKS, useTimings } from '../support/timings.js';
import { test } from './scene.js';

const hasState = (job, ...states) => eventually(async () => states.includes((await job.status()).state));
const hookOf = async ({ server }, job) => (await server.http('GET', `/tasks/${job.id}`)).hook;

/** A booking that reserves a seat and then fails while the airline `isDown`, and a hook that releases seats. */
function airlineOf({ rs }) {
  const airline = { seats: new Map(), failures: [], isDown: true, mayUndo: deferred() };
  const reserve = step((flight) => (airline.seats.set(context().key, flight), `seat on ${flight}`), {
    name: 'reserve',
  });
  const book = async (flight) => {
    await reserve(flight);
    if (airline.isDown) throw new RangeError('the airline is down');
    return [...airline.seats.values()].includes(flight);
  };
  airline.book = rs.agent('flights', book, { attempts: 1 });
  const release = async (failure) => {
    airline.failures.push(failure);
    await airline.mayUndo.promise;
    for (const { key } of failure.steps) airline.seats.delete(key);
  };
  airline.book.onFailure(release, { undo: true });
  return airline;
}

test('says at a divergence that a retry after the undo starts over', async (scene) => {
  const questions = ['Book it?', 'Book the flight?'];
  const book = scene.rs.agent('flights', () => ask(questions.shift()), { replayTimeout: 0.1 });
  book.onFailure(() => {}, { undo: true });
  scene.serve({ queues: [book] });
  const job = await book.send('LH 400');
  await hasState(job, 'delayed');
  await (await job.questions())[0].answer(true);
  await assert.rejects(job.result(), /hook will undo the job's steps, so a retry starts over/);
});

test('gives a hook the input and the steps, and then starts a retry over', async (scene) => {
  const airline = airlineOf(scene);
  scene.serve({ queues: [airline.book] });
  const request = scene.rs.child('request', { tags: { customer: 'acme' } });
  const job = await use(request, () => airline.book.send('LH 400'));
  await eventually(() => airline.failures.length > 0);
  const { steps, ...failure } = airline.failures[0];
  assert.deepEqual(failure, {
    jobId: job.id,
    state: 'failed',
    reason: 'RangeError: the airline is down',
    budget: null,
    input: 'LH 400',
    tags: { customer: 'acme' },
  });
  assert.deepEqual([steps.length, steps[0].name, steps[0].content.result], [1, 'reserve', 'seat on LH 400']);
  await assert.rejects(job.retry(), /has yet to undo its steps/);
  airline.isDown = false;
  airline.mayUndo.resolve();
  await eventually(async () => !(await hookOf(scene, job)));
  assert.equal(await (await job.retry()).result(), true);
  assert.deepEqual([airline.seats.size, airline.seats.has(steps[0].key)], [1, false]);
});

for (const end of ['cancel', 'timeout']) {
  for (const isDurable of [true, false]) {
    test(`holds a hook back for code that outlasts its attempt: ${end}, durable ${isDurable}`, async (scene) => {
      useTimings(FREQUENT_CHECKS);
      const order = [];
      const mayReturn = deferred();
      const reserve = async () => (order.push('started'), await mayReturn.promise, void order.push('reserved'));
      const options = { attempts: 1, lease: '5s', timeout: end === 'timeout' ? 0.5 : undefined, durable: isDurable };
      const book = scene.rs.queue('flights', isDurable ? step(reserve, { name: 'reserve' }) : reserve, options);
      book.onFailure(() => void order.push('hook'), { undo: false });
      scene.serve();
      const job = await book.send('LH 400');
      await eventually(() => order.length > 0);
      if (end === 'cancel') await job.cancel();
      await hasState(job, 'failed', 'cancelled');
      await eventually(async () => Date.parse((await hookOf(scene, job)).heldUntil) > Date.now() + 20_000);
      await scene.server.advance(20);
      assert.equal((await hookOf(scene, job)).taskId, undefined);
      mayReturn.resolve();
      await eventually(() => order.length === 3);
      assert.deepEqual(order, ['started', 'reserved', 'hook']);
    });
  }
}

test('starts the hook of a cancelled job before its lease ends, although its handler never returns', async (scene) => {
  useTimings(FREQUENT_CHECKS);
  const told = [];
  const wait = step(() => sleep(600_000, undefined, { signal: context().signal }), { name: 'wait' });
  const book = scene.rs.agent('flights', () => wait(), { lease: '10m' });
  book.onFailure((failure) => void told.push(failure.reason), { undo: false });
  scene.serve();
  const job = await book.send('LH 400');
  await eventually(async () => (await job.steps()).length > 0);
  await job.cancel('the customer has left');
  await eventually(() => told.length > 0);
  assert.deepEqual(told, ['the customer has left']);
});

for (const how of ['call', 'gather']) {
  test(`pauses a retried lead until the hook of its sub-agent has ended: ${how}`, async (scene) => {
    const airline = airlineOf(scene);
    const lead = async (flight) => (how === 'call' ? airline.book(flight) : (await airline.book.gather([flight]))[0]);
    const trip = scene.rs.agent('trips', lead, { attempts: 1, pauseAfter: 0.05 });
    scene.serve();
    const job = await trip.send('LH 400');
    await hasState(job, 'failed');
    await eventually(() => airline.failures.length > 0);
    airline.isDown = false;
    await job.retry();
    await hasState(job, 'delayed');
    airline.mayUndo.resolve();
    assert.equal(await job.result(), true);
  });
}

test('lists and retries a failed hook, and leaves out sub-agents on request', async (scene) => {
  let calls = 0;
  const handle = async (role) => {
    if (role === 'lead') await queue.gather(['member']).catch(() => {});
    throw new NonRetryableError(role);
  };
  const queue = scene.rs.agent('trips', handle);
  const hook = ({ input }) => {
    if (input === 'lead' && calls++ === 0) throw new NonRetryableError('a bug');
  };
  queue.onFailure(hook, { undo: false });
  const worker = scene.serve();
  await queue.send('lead');
  await eventually(async () => (await queue.hook.failed()).length > 0);
  assert.equal(await queue.hook.retryFailed(), 1);
  await eventually(() => calls === 2);
  await worker.stop();
  assert.equal(await queue.retryFailed({ skipSubAgents: true }), 1);
  assert.equal((await queue.failed())[0].input, 'member');
});

for (const how of ['call', 'gather']) {
  test(`leaves out of a bulk retry only the sub-agent whose failure a lead has received: ${how}`, async (scene) => {
    const handle = async (role) => {
      if (role === 'lead') {
        await queue.send('receipt');
        await (how === 'call' ? queue('flight') : queue.gather(['flight'])).catch(() => {});
      }
      throw new NonRetryableError(role);
    };
    const queue = scene.rs.agent('trips', handle);
    const worker = scene.serve();
    await queue.send('lead');
    await eventually(async () => (await queue.failed()).length === 3);
    await worker.stop();
    assert.equal(await queue.retryFailed(), 2);
    assert.equal((await queue.failed())[0].input, 'flight');
    assert.equal(await queue.retryFailed({ skipSubAgents: false }), 1);
  });
}

for (const how of ['once', 'stacked once', 'named gather']) {
  test(`repeats the stored work of an undone job, and no other: ${how}`, async (scene) => {
    const { rs } = scene;
    const done = [];
    const note = (what) => void done.push(what);
    const fares = rs.once(() => note('fares'), { name: 'fares' });
    const seats = rs.queue('seats', note);
    const reserve =
      how === 'named gather'
        ? (seat) => seats.gather([seat], { name: 'seats' })
        : rs.once(how === 'once' ? note : rs.slots('desk', note, { max: 1 }), { name: 'reserve' });
    const book = rs.agent('flights', async (seat) => {
      await fares();
      await reserve(seat);
      if (!done.includes('released')) throw new NonRetryableError('the bank is down');
    });
    book.onFailure(() => note('released'), { undo: true });
    await fares();
    scene.serve();
    const job = await book.send('14A');
    await eventually(async () => done.includes('released') && !(await hookOf(scene, job)));
    await (await job.retry()).result();
    assert.deepEqual(done, ['fares', '14A', 'released', '14A']);
  });
}

test('serves only a hook beyond the end of the run of the hooks, until its own run ends', async (scene) => {
  const told = [];
  const book = scene.rs.agent('flights', () => ask('Book it?'));
  book.onFailure(({ input }) => void told.push(input), { undo: false });
  const request = scene.rs.child('request');
  await use(request, () => book.send('first'));
  await request.stop();
  await assert.rejects(request.purge(), /failure hook in queue 'flights.on_failure'/);
  const serving = scene.rs.serve({ queues: [book.hook], handleSignals: false });
  await eventually(() => told.length === 1);
  await scene.rs.run('runstate.hooks').stop();
  await (await book.send('second')).cancel();
  await eventually(() => told.length === 2);
  await scene.rs.stop();
  await serving;
});

test('refuses invalid hooks, and a change of undo without setup', async ({ rs, server }) => {
  const hook = () => {};
  const book = rs.agent('flights', hook);
  assert.throws(() => book.onFailure(hook), /ConfigError: .* is durable, .* Pass \{ undo: true \} if/);
  book.onFailure(hook, { undo: false });
  assert.throws(() => rs.agent('other').onFailure(hook), /has no handler/);
  assert.throws(() => rs.queue('other', hook).onFailure(hook, { undo: true }), /has no steps to undo/);
  assert.throws(() => book.onFailure(hook, { undo: false }), /already has a hook/);
  assert.throws(() => book.hook.onFailure(hook), /is a hook itself/);
  assert.throws(() => book.onFailure(hook, { ttl: '1h' }), /ttl does not apply/);
  await assert.rejects(book.hook.send('tsk_1'), /gets its jobs from the cluster/);
  await book.send('first');
  const changed = server.client().agent('flights', hook);
  changed.onFailure(hook, { undo: true });
  await assert.rejects(changed.send('second'), /onFailure: 'notify'.*onFailure: 'undo'/);
  await rs.setup({ queues: { flights: { onFailure: 'undo' } }, update: true });
  await changed.send('second');
});

test('makes up a failure with its steps newest first', () => {
  const { reason, steps } = testing.failure('LH 400', { state: 'cancelled', steps: [['reserve', 7], 'charge'] });
  assert.equal(reason, 'cancelled');
  assert.deepEqual(
    steps.map(({ name, state, key, content }) => [name, state, key, content.result]),
    [
      ['charge', 'started', 'test-step-2', undefined],
      ['reserve', 'succeeded', 'test-step-1', 7],
    ],
  );
});
