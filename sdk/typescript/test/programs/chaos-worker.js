// The Node worker of the chaos suite. It runs the queue, gather and stacks workloads of chaos/workloads/ until SIGTERM,
// and writes its history in the format of chaos/history.py.
//
// Usage: node chaos-worker.js NAME HISTORY_FILE. The SDK's environment variables identify the cluster.

import { openSync, writeSync } from 'node:fs';
import { setTimeout as sleep } from 'node:timers/promises';
import {
  context,
  LeaseLostError,
  RateLimitError,
  ResourceExhaustedError,
  Runstate,
  TimeoutError,
  UnavailableError,
} from 'runstate-cluster-sdk';

// These match the Python workers.
const EXPECTED_ERRORS = [UnavailableError, TimeoutError, LeaseLostError, ResourceExhaustedError, RateLimitError];
const SHARED_NUMBER_PERIOD_NS = 300_000_000n;
const PAUSE_MS = 150;
const GATHERED_JOBS = 12;
const STACK_LEASE_SECONDS = 5;

const [name, historyPath] = process.argv.slice(2);
const history = openSync(historyPath, 'a');
const rs = new Runstate({ run: 'chaos', worker: name, timeout: '40s' });
let lastNumber = 0;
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

async function rounds(kind, lane, work) {
  while (!stopping) {
    const beganNs = record('round.began', { kind, lane });
    let trouble = '';
    try {
      await work();
    } catch (error) {
      trouble = error.name;
      if (!EXPECTED_ERRORS.some((expected) => error instanceof expected)) {
        record('round.surprise', { kind, error: String(error).slice(0, 500) });
      }
    }
    record('round.ended', { kind, lane, began_ns: beganNs, trouble });
    await sleep(PAUSE_MS * (0.5 + Math.random()));
  }
}

// Serving outlasts the rounds, whose last jobs may have no other worker left. The process must then exit by itself.
process.on('SIGTERM', () => (stopping = true));
const roundsEnded = new AbortController();
await Promise.all([
  rs.serve({ signal: roundsEnded.signal, handleSignals: false }),
  Promise.all([
    rounds('queue in Node', 0, runJob),
    rounds('queue in Node', 1, runJob),
    rounds('gather in Node', 0, gatherPages),
    rounds('stacks in Node', 0, callStack),
  ]).then(() => roundsEnded.abort()),
]);
