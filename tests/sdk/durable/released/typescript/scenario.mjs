// What all scenarios share: the client, the report, and the ways to pause.

import assert from 'node:assert/strict';
import { setTimeout as sleep } from 'node:timers/promises';
import { context, receive, Runstate, step } from 'runstate-cluster-sdk';

export const PHASE = process.argv[2];
export const HANG_SECONDS = 120;
export const REPORT = { jobs: {}, saw: {}, keys: {}, effects: [], results: {} };
export const stopped = new Set(); // job IDs
const payloadStore = PHASE === 'replay' ? undefined : 'payloads';
export const client = new Runstate({ run: 'released', timeout: HANG_SECONDS, payloadStore });
export const storeless = new Runstate({ run: 'released', timeout: HANG_SECONDS });

// With 2 attempts, the resumed jobs would run one at a time.
export const OPTIONS = { attempts: 3, concurrency: 100, backoff: 0, lease: '10m' };
export const REPLAY = { replayTimeout: HANG_SECONDS / 4 }; // so that a divergence is reported as one
export const IMPATIENT = { replayTimeout: PHASE === 'park' ? 3 : 7 }; // for a replay that is meant to be stuck
// For one that only a note can get going again.
export const PATIENT = PHASE === 'park' ? IMPATIENT : { replayTimeout: 3 * HANG_SECONDS };
const realFetch = fetch; // which models.mjs replaces

export function queue(name, handler, { verb = 'queue', owner = client, ...options } = {}) {
  const replay = options.durable || verb === 'agent' ? REPLAY : {};
  return owner[verb](name, handler, { ...OPTIONS, ...replay, ...options });
}

/** Reads from the HTTP API what the SDK does not show. */
export async function get(path) {
  const { RUNSTATE_ENDPOINTS: url, RUNSTATE_SPACE_ID: space, RUNSTATE_API_KEY: key } = process.env;
  const response = await realFetch(`${url}/v1/spaces/${space}${path}`, { headers: { authorization: `Bearer ${key}` } });
  assert.ok(response.ok, `GET ${path}: ${response.status}`);
  return response.json();
}

/** Notes that something ran. The result shows which worker ran it. */
export function effect(label) {
  REPORT.effects.push(label);
  return `${label} (${PHASE})`;
}

/** Stays here until the first worker dies. */
export async function stop() {
  stopped.add(context().jobId);
  if (PHASE === 'park') await new Promise(() => {});
  return null;
}

export function describe(error) {
  if (!(error instanceof Error)) return error;
  const { constructor, name, message, code, cause, errors } = error;
  return [constructor.name, name, message, code, describe(cause), errors?.map(describe)];
}

export const act = step(effect, { name: 'act' });
export const approval = () => receive('approval', { timeout: '3d' });
export const stateOf = async (job) => (await job.status()).state;
export const resultOf = (job) => job.result({ timeout: HANG_SECONDS });

export async function waitUntil(condition) {
  const until = performance.now() + 1000 * HANG_SECONDS;
  while (!(await condition())) {
    assert.ok(performance.now() < until, 'timed out');
    await sleep(20);
  }
}

export const waitStopped = (job) => waitUntil(() => stopped.has(job.id));
export const waitState = (job, state) => waitUntil(async () => (await stateOf(job)) === state);
export const waitDelayed = (job) => waitState(job, 'delayed');

/** Describes one parked job. scenario.py explains the fields. */
export function scenario(fields) {
  return {
    before: () => null,
    pause: stop,
    inStep: true,
    queue: 'jobs',
    messages: [],
    answers: [],
    park: waitStopped,
    finish: resultOf,
    ...fields,
  };
}

/** Returns a scenario whose job waits for an approval, and gets it between the workers. */
export function approved(fields) {
  return scenario({ pause: approval, answers: [['approval', 'approved']], park: waitDelayed, ...fields });
}
