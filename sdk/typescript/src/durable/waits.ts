/** Replays a wait for a message, receives one, or pauses for it. */

import { DELAY_MS_MAX } from '../config/durations.js';
import { refuseIfEnded } from './engine/gate.js';
import { receiveNext } from './engine/stored-values.js';
import { letReplaysFinish } from './engine/turns.js';
import { replayOr } from './flows.js';
import type { Body, HistoryRecord } from './history/rules.js';
import type { Fields, JobMessage } from './history/store.js';
import type { Routine } from './state/routines.js';

const CLOCK_ERROR_SECONDS = 1; // the estimate of the cluster's time can be this far ahead

/**
 * Returns the earliest message on any of the topics, or `null` after `ms`. Until then, the attempt ends.
 *
 * `closes` is the topic that the wait closes if it ends without a message.
 */
export async function runWait(
  routine: Routine,
  given: readonly string[],
  ms: number,
  closes?: string,
): Promise<JobMessage | null> {
  const { store } = routine.execution;
  const topics = [...new Set(given)].sort();
  const name = topics.join(', ');
  const several = topics.length > 1 ? topics : undefined;
  const receipt = await replayOr(routine, { kind: 'wait', name }, topics, async ({ key, start }, call) => {
    await letReplaysFinish(routine.execution);
    if (start !== undefined) return resumeWait(routine, start, topics, closes);
    const [now, polledAt] = await routine.guard(store.poll(topics));
    const seconds = ms / 1000;
    const until = ms === Infinity ? null : now - CLOCK_ERROR_SECONDS + seconds;
    start = await startWait(routine, { name, topics: several }, { key, parts: call.digests }, until);
    return receiveOrPause(routine, start, topics, { polledAt, seconds, sentBy: Infinity }, closes);
  });
  return store.messageOf(receipt);
}

/** Records the start of a wait. `until` is its deadline in the cluster's time, in seconds. */
export function startWait(
  routine: Routine,
  fields: Omit<Fields, 'kind'>,
  body: Body,
  until: number | null,
): Promise<HistoryRecord> {
  const shown = until === null ? undefined : new Date(1000 * until).toISOString();
  return routine.append({ ...fields, kind: 'wait', until: shown }, { ...body, until });
}

/** Returns the outcome of a wait that has started, or pauses until its recorded deadline. */
export async function resumeWait(
  routine: Routine,
  start: HistoryRecord,
  topics: readonly string[],
  closes?: string,
): Promise<HistoryRecord> {
  const { store } = routine.execution;
  const withdrawal = store.history.outcomeOf(start);
  if (withdrawal) store.discard([withdrawal]); // this time, its caller still waits
  const [now, polledAt] = await routine.guard(store.poll(topics));
  const until = (start.body.until as number | null) ?? Infinity;
  const sentBy = closes ? Infinity : until + CLOCK_ERROR_SECONDS; // no later wait would take a late message
  return receiveOrPause(routine, start, topics, { polledAt, seconds: until - now, sentBy }, closes);
}

async function receiveOrPause(
  routine: Routine,
  start: HistoryRecord,
  topics: readonly string[],
  { polledAt, seconds, sentBy }: { polledAt: number; seconds: number; sentBy: number },
  closes: string | undefined,
): Promise<HistoryRecord> {
  const name = topics.join(', ');
  refuseIfEnded(routine, { kind: 'wait', name }, start);
  const receipt = await receiveNext(routine, start, topics, sentBy);
  if (receipt !== undefined) return receipt;
  if (seconds > 0) {
    refuseIfEnded(routine, { kind: 'wait', name }, start);
    warnIfClosed(routine, topics);
    routine.pause(name, polledAt + Math.min(1000 * seconds, DELAY_MS_MAX), start, topics);
    throw routine.interrupt();
  }
  if (closes) return routine.append({ kind: 'outcome', name, ends: start.number, closes }, { closed: true });
  return routine.append({ kind: 'outcome', name, ends: start.number }, {});
}

function warnIfClosed({ execution: { job, store } }: Routine, topics: readonly string[]): void {
  const closed = store.history.recordsWith('closed').find(({ name }) => topics.includes(name!));
  if (closed === undefined) return;
  job.space.session.warnOnce(
    `job ${store.jobId} waits on the topic '${closed.name}', which it has closed, so no message can arrive there. ` +
      'Pass close: true only to the last wait on a topic.',
    `closed topic ${job.delivery.mailboxId}`,
  );
}
