/** The `sleep` and `together` verbs: waits that belong to the run and survive a process restart. */

import { hasCode } from '../codes.js';
import {
  type Abortable,
  checkCount,
  checkName,
  checkOptions,
  type Duration,
  durationMs,
  type Moment,
  NAME_CHARACTERS,
  timeoutMs,
  timestamp,
} from '../config/arguments.js';
import { hashArguments } from '../core/identity/keys.js';
import { isChecking } from '../core/runtime/call-state.js';
import { now } from '../core/runtime/clock.js';
import { currentJob } from '../core/work/job-context.js';
import { routines } from '../durable/state/routines.js';
import { ConfigError } from '../errors.js';
import { BarriersAPI } from './barriers.js';
import { currentFacts, homeOf, unlessRecorded } from './implicit-steps.js';
import type { Run } from './run.js';
import { countCall } from './senders.js';
import { TimerHandle } from './timers.js';

export interface SleepOptions extends Abortable {
  /** The time to wake, instead of a duration. */
  until?: Moment | undefined;
}

export interface TogetherOptions extends Abortable {
  /** The maximum wait. By default, there is no limit. */
  timeout?: Duration | undefined;
}

const arrivalsInUse = new Set<string>(); // the barrier and arrival key of each waiting call

export async function sleep(
  run: Run,
  name: string,
  duration: Duration | undefined,
  options: SleepOptions,
): Promise<void> {
  checkName(name, 'sleep');
  const { until, signal } = checkOptions(options, ['until', 'signal'], 'sleep');
  if ((duration === undefined) === (until === undefined)) {
    throw new ConfigError("sleep: pass either a duration such as '10m', or { until: date }");
  }
  const afterSeconds = duration === undefined ? undefined : Math.ceil(durationMs(duration, 'duration') / 1000);
  const at = timestamp(until, 'until');
  if (isChecking()) return; // it ends at the last record, so the job has slept already
  run = homeOf(run, 'sleep', name);
  const params = { name: timerName(run, name) };
  const temporary = params.name !== name || undefined; // a run that never ends would keep a timer for each of its jobs
  const wait = async (): Promise<void> => {
    const body = { scopeId: (await run.join(signal)).id, afterSeconds, at, temporary };
    const { id } = await run.space.call('PUT /timers/by-name/{name}', { params, body, signal });
    await new TimerHandle(run.space, id).wait({ timeoutMs: Infinity, signal });
  };
  await unlessRecorded(run, ['sleep', name], () => run.monitor(wait));
}

/** In a job, each call has its own timer, which the job's next attempt finds again. */
function timerName(run: Run, name: string): string {
  let call = currentFacts()?.key('sleep', run.path, name);
  if (currentJob() !== undefined && routines.getStore() === undefined) {
    call = hashArguments([name, countCall(hashArguments(['sleep', name]))]);
  }
  return call === undefined ? name : `${[...name].slice(0, NAME_CHARACTERS - call.length - 1).join('')}#${call}`;
}

export async function together(run: Run, name: string, count: number, options: TogetherOptions): Promise<void> {
  checkName(name, 'together');
  checkCount(count, 'count');
  const { timeout, signal } = checkOptions(options, ['timeout', 'signal'], 'together');
  const until = now() + timeoutMs(timeout);
  currentJob()?.throwIfEnded(); // its arrival would count
  await run.monitor(async () => {
    const [{ id: scopeId }, space] = [await run.join(signal), run.space.pin()];
    const barrier = await new BarriersAPI(space, scopeId).create({ name, target: count, signal });
    // IDs repeat across clusters, so the creation time of the run tells their barriers apart.
    const { createdAt } = await space.call('GET /scopes/{scopeId}', { params: { scopeId }, busyUntil: until, signal });
    const { key, release } = reserveArrivalKey(`${barrier.id} ${createdAt}`, space.identity.holder);
    try {
      const arrival = { params: { barrierId: barrier.id }, body: { arrivalKey: key }, busyUntil: until, signal };
      const { state, epoch } = await space.call('POST /barriers/{barrierId}/arrive', arrival);
      if (state === 'OPEN') await barrier.wait({ epoch, timeoutMs: Math.max(until - now(), 0), signal });
    } catch (error) {
      if (!hasCode(error, 'BARRIER_RELEASED')) throw error;
    } finally {
      release();
    }
  });
}

/**
 * The key is the worker's name, so that a worker with a stable name counts once even after a restart. Concurrent calls
 * append a number, which is reused when its call ends, so that a call that times out and retries does not count twice.
 */
function reserveArrivalKey(barrier: string, worker: string): { key: string; release: () => void } {
  for (let number = 1; ; number++) {
    const key = number === 1 ? worker : `${worker}#${number}`;
    const entry = `${barrier} ${key}`;
    if (arrivalsInUse.has(entry)) continue;
    arrivalsInUse.add(entry);
    return { key, release: () => arrivalsInUse.delete(entry) };
  }
}
