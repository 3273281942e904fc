// The Node worker of the chaos suite. It runs the queue, gather, stacks, durable and late message workloads of
// chaos/workloads/ until SIGTERM, and writes its history in the format of chaos/history.py.
//
// Usage: node chaos-worker.js NAME HISTORY_FILE. The SDK's environment variables identify the cluster.

import { openSync, writeSync } from 'node:fs';
import { setTimeout as sleep } from 'node:timers/promises';
import {
  context,
  LeaseLostError,
  RateLimitError,
  receive,
  ResourceExhaustedError,
  RetryLater,
  Runstate,
  step,
  TimeoutError,
  UnavailableError,
} from 'runstate-cluster-sdk';
import { FORMAT, HANDLER } from '../../dist/durable/history/rules.js';
import { routines } from '../../dist/durable/state/routines.js';

// These match the Python workers.
const EXPECTED_ERRORS = [UnavailableError, TimeoutError, LeaseLostError, ResourceExhaustedError, RateLimitError];
const SHARED_NUMBER_PERIOD_NS = 300_000_000n;
const PAUSE_MS = 150;
const GATHERED_JOBS = 12;
const STACK_LEASE_SECONDS = 5;
const TOPICS = ['plain', 'keyed'];
const MESSAGES = [0, 1];
const POLL_MS = 50;
const FROZEN_MS = 2000;
const OPEN_MS = 2000;
const DURABLE = { durable: true, lease: '5s', attempts: 100, concurrency: 3, backoff: { initial: 0.05, max: 0.5 } };

const [name, historyPath] = process.argv.slice(2);
const history = openSync(historyPath, 'a');
const rs = new Runstate({ run: 'chaos', worker: name, timeout: '40s' });
let lastNumber = 0;
let lateMessages = 0;
let stopping = false;

/** Appends an observation and returns its time. `hrtime` reads the same clock as Python's `time.monotonic_ns`. */
function record(kind, told) {
  const atNs = process.hrtime.bigint();
  const wallAheadNs = BigInt(Date.now()) * 1_000_000n - atNs;
  const fields = Object.entries(told).map(
    ([key, value]) => `"${key}":${typeof value === 'bigint' ? value : JSON.stringify(value ?? null)}`,
  );
  writeSync(history, `[${atNs},"${name}","${kind}",{${fields}},${wallAheadNs}]\n`);
  return atNs;
}

/** Returns a name that is unique across workers. */
function unique() {
  return `${name}-${++lastNumber}`;
}

/** Returns a number that all workers choose at about the same time, or occasionally an earlier one. */
function commonNumber() {
  const number = Number(process.hrtime.bigint() / SHARED_NUMBER_PERIOD_NS);
  return Math.random() < 0.2 ? number - 1 - Math.floor(Math.random() * 29) : number;
}

function isExpected(error) {
  return EXPECTED_ERRORS.some((expected) => error instanceof expected);
}

/** Returns whether a condition becomes true within `ms`. */
async function becomesTrue(condition, ms) {
  for (const until = performance.now() + ms; !(await condition()); await sleep(POLL_MS)) {
    if (performance.now() >= until) return false;
  }
  return true;
}

const jobs = rs.queue(
  'jobs',
  async (number) => {
    const did = unique();
    record('queue.did', { number, did, attempt: context().attempt });
    await sleep(Math.random() < 0.2 ? 2000 : 20); // a long job needs a renewal, and faults are likely to hit it
    return { did };
  },
  { lease: '5s', attempts: 20, concurrency: 3 },
);

const pageJobs = rs.queue(
  'gathered-pages',
  async (page) => {
    const did = unique();
    record('gather.did', { page, did });
    return { page, did };
  },
  { lease: '5s', attempts: 20, concurrency: 8 },
);

async function runJob() {
  const number = commonNumber();
  const { did } = await jobs(number, { timeout: '40s' });
  record('queue.result', { number, did });
}

async function gatherPages() {
  const pages = Array.from({ length: GATHERED_JOBS }, unique);
  const progress = Math.random() < 0.5 ? undefined : () => {};
  record('gather.results', { pages, results: await pageJobs.gather(pages, { timeout: '40s', progress }) });
}

async function callStack() {
  const key = Math.random() < 0.5 ? String(commonNumber()) : unique();
  const askedNs = record('stacks.asked', { key });
  async function summarize() {
    const did = unique();
    const cost = `${417 * (1 + Math.floor(Math.random() * 20))}`.padStart(8, '0.000000');
    record('stacks.took', { key, hold: did, units: 1, asked_ns: askedNs });
    await sleep(50 + 250 * Math.random());
    // After that time, the lease may have expired.
    if (process.hrtime.bigint() - askedNs < STACK_LEASE_SECONDS * 1e9) record('stacks.gave', { hold: did });
    record('stacks.returned', { hold: did, cost });
    return { did, cost };
  }
  const lease = `${STACK_LEASE_SECONDS}s`;
  const charged = rs.budget(`summary-${name}`, summarize, { limit: 1000, reserve: 0.01, cost: ({ cost }) => cost });
  const pooled = rs.slots('summary-connections', charged, { max: 3, lease });
  const limited = rs.limit('summary-calls', pooled, { max: 30, per: '4s', mode: 'SLIDING' });
  const { did } = await rs.once(limited, { name: 'summary', key: String, lease, attempts: 20 })(key);
  record('stacks.result', { key, did });
}

/** Returns the internals of the running durable job, for requests that the public API never sends. */
function currentDelivery() {
  const { job, store } = routines.getStore().execution;
  const { message, lease, space } = job.delivery;
  const [task, token] = [message.taskId, lease.proof.token];
  return {
    task,
    token,
    store,
    post: (action, body) =>
      space.call(`POST /messages/{messageId}/${action}`, { params: { messageId: message.id }, body }),
    read: (query) => space.call('GET /tasks/{taskId}/steps', { params: { taskId: task }, query }),
    send: (body) => space.call('POST /tasks/{taskId}/send', { params: { taskId: task }, body }),
  };
}

/** By task: its newest delivery's number and token, and whether it was frozen. Only this process serves the queue. */
const conversations = new Map();

/** The handler of chaos/workloads/durable.py. */
async function converse() {
  const { task, token, store, post, read } = currentDelivery();
  const { generation: delivery } = await post('renew', { token });
  const note = (kind, told) => record(`durable.${kind}`, { task, delivery, ...told });
  const known = conversations.get(task) ?? { delivery: 0 };
  conversations.set(task, known);

  async function tryStaleToken(stale) {
    const number = Math.max(0, ...store.history.recordsIn(HANDLER).map((each) => each.number)) + 1;
    let accepted = true;
    try {
      await post('steps', { token: stale, format: FORMAT, records: [{ number, kind: 'note', body: '' }] });
    } catch (error) {
      if (!(error instanceof LeaseLostError)) throw error;
      accepted = false;
    }
    record('durable.stale', { request: `an append to ${task}`, accepted });
  }

  async function act(which) {
    note('ran', { step: which, key: context().key });
    if (which === 'publish' && !known.wasFrozen) {
      known.wasFrozen = true;
      try {
        await post('postpone', { token, delayMs: 0 });
        await becomesTrue(() => known.delivery > delivery, FROZEN_MS);
      } catch (error) {
        if (!isExpected(error)) throw error; // the step's error would be recorded
      }
    }
    return delivery;
  }

  async function call(which) {
    note('returned', { step: which, ran_in: await step(act, { name: 'act' })(which) });
  }

  async function receiveAll(topic) {
    for (const position of MESSAGES) note('received', { topic, position, data: await receive(topic) });
  }

  if (known.delivery < delivery) {
    const stale = known.token;
    Object.assign(known, { delivery, token });
    if (stale !== undefined) await tryStaleToken(stale);
  }
  await Promise.all([call('draft'), ...TOPICS.map(receiveAll)]);
  await call('publish');
  const { records, messages } = await read({ bodies: true, token }); // success deletes the outcomes
  note('history', { writers: records.map((row) => row.delivery), messages: messages.map((row) => row.state) });
}

async function runConversation(queue) {
  const job = await queue.send(unique());
  async function sendAll(topic) {
    const isKeyed = topic === 'keyed'; // its first message is sent twice
    for (const number of isKeyed ? [0, ...MESSAGES] : MESSAGES) {
      await job.send(topic, number, { key: isKeyed ? String(number) : undefined });
    }
  }
  await Promise.all(TOPICS.map(sendAll));
  record('durable.sent', { task: job.id });
  await job.result({ timeout: '20s' });
}

/** The handler of chaos/workloads/late_messages.py. */
async function awaitLateMessage({ moment }) {
  const [{ task, store, read, send }, delivery] = [currentDelivery(), unique()];

  async function sendOnce() {
    const { duplicate } = await send({ topic: 'approval', data: true, key: 'only' });
    if (!duplicate) record('late.sent', { task, delivery, moment });
  }

  async function sendAfterStart() {
    const isWaiting = async () => (await read()).records.some(({ kind }) => kind === 'wait');
    try {
      if (await becomesTrue(isWaiting, OPEN_MS)) return await sendOnce();
    } catch (error) {
      if (!isExpected(error)) throw error;
    }
    throw new RetryLater(0);
  }

  if (moment === 'before') {
    const poll = store.poll.bind(store);
    store.poll = async (...given) => {
      const polled = await poll(...given);
      await sendOnce();
      return polled;
    };
    await receive('approval');
  } else {
    await Promise.all([step(sendAfterStart, { name: 'send' })(), receive('approval')]);
  }
  record('late.received', { task, delivery });
}

async function runLateMessage(queue) {
  const job = await queue.send({ moment: lateMessages++ % 2 ? 'after' : 'before', name: unique() });
  await job.result({ timeout: '20s' });
}

/** Starts the rounds of durable jobs. Their queues are not shared, because a job may diverge in another language. */
function durableRounds() {
  const talks = rs.queue('conversations-in-node', converse, DURABLE);
  const late = rs.queue('late-messages-in-node', awaitLateMessage, DURABLE);
  return [
    rounds('durable in Node', 0, () => runConversation(talks)),
    rounds('late-messages in Node', 0, () => runLateMessage(late)),
  ];
}

async function rounds(kind, lane, work) {
  while (!stopping) {
    const beganNs = record('round.began', { kind, lane });
    let trouble = '';
    try {
      await work();
    } catch (error) {
      trouble = error.name;
      if (!isExpected(error)) {
        record('round.surprise', { kind, error: String(error).slice(0, 500) });
      }
    }
    record('round.ended', { kind, lane, began_ns: beganNs, trouble });
    await sleep(PAUSE_MS * (0.5 + Math.random()));
  }
}

// Serving outlasts the rounds, whose last jobs may have no other worker left. The process must then exit by itself.
process.on('SIGTERM', () => (stopping = true));
const durable = durableRounds(); // before `serve`, which takes the queues that exist
const roundsEnded = new AbortController();
await Promise.all([
  rs.serve({ signal: roundsEnded.signal, handleSignals: false }),
  Promise.all([
    rounds('queue in Node', 0, runJob),
    rounds('queue in Node', 1, runJob),
    rounds('gather in Node', 0, gatherPages),
    rounds('stacks in Node', 0, callStack),
    ...durable,
  ]).then(() => roundsEnded.abort()),
]);
