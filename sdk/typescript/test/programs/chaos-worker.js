// The Node worker of the chaos suite. It sends and serves the jobs of chaos/workloads/queue.py until SIGTERM, and writes
// its history in the format of chaos/history.py.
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
const ROUNDS = 'queue in Node';

const [name, historyPath] = process.argv.slice(2);
const history = openSync(historyPath, 'a');
const rs = new Runstate({ run: 'chaos', worker: name, timeout: '40s' });
let executions = 0;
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

/** Returns a number that all workers choose at about the same time, or occasionally an earlier one. */
function commonNumber() {
  const number = Number(process.hrtime.bigint() / SHARED_NUMBER_PERIOD_NS);
  return Math.random() < 0.2 ? number - 1 - Math.floor(Math.random() * 29) : number;
}

const jobs = rs.queue(
  'jobs',
  async (number) => {
    const did = `${name}-${++executions}`;
    record('queue.did', { number, did, attempt: context().attempt });
    await sleep(Math.random() < 0.2 ? 2000 : 20); // a long job needs a renewal, and faults are likely to hit it
    return { did };
  },
  { lease: '5s', attempts: 20, concurrency: 3 },
);

async function rounds(lane) {
  while (!stopping) {
    const beganNs = record('round.began', { kind: ROUNDS, lane });
    let trouble = '';
    try {
      const number = commonNumber();
      const { did } = await jobs(number, { timeout: '40s' });
      record('queue.result', { number, did });
    } catch (error) {
      trouble = error.name;
      if (!EXPECTED_ERRORS.some((expected) => error instanceof expected)) {
        record('round.surprise', { kind: ROUNDS, error: String(error).slice(0, 500) });
      }
    }
    record('round.ended', { kind: ROUNDS, lane, began_ns: beganNs, trouble });
    await sleep(PAUSE_MS * (0.5 + Math.random()));
  }
}

// Serving outlasts the rounds, whose last jobs may have no other worker left. The process must then exit by itself.
process.on('SIGTERM', () => (stopping = true));
const roundsEnded = new AbortController();
await Promise.all([
  rs.serve({ signal: roundsEnded.signal, handleSignals: false }),
  Promise.all([rounds(0), rounds(1)]).then(() => roundsEnded.abort()),
]);
