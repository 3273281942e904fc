/** Replays a wait for a message or an answer, receives one, or pauses for it. */

import { randomBytes } from 'node:crypto';
import { DELAY_MS_MAX } from '../config/arguments.js';
import { hashArguments } from '../core/identity/keys.js';
import { live, refuseIfEnded } from './engine/gate.js';
import { receiveNext } from './engine/stored-values.js';
import { letReplaysFinish, play } from './engine/turns.js';
import type { Body, HistoryRecord } from './history/rules.js';
import type { Fields, JobMessage } from './history/store.js';
import type { Routine } from './state/routines.js';
import { finishStep, replayOr, type Step } from './step.js';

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
function startWait(
  routine: Routine,
  fields: Omit<Fields, 'kind'>,
  body: Body,
  until: number | null,
): Promise<HistoryRecord> {
  const shown = until === null ? undefined : new Date(1000 * until).toISOString();
  return routine.append({ ...fields, kind: 'wait', until: shown }, { ...body, until });
}

/** Returns the outcome of a wait that has started, or pauses until its recorded deadline. */
async function resumeWait(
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

// ------------------------------------------------------------------ questions
//
// A question is a wait on a random topic, with a step between its start and its outcome. It is matched by its content,
// and its ID is only stored. So a replay that asks something else diverges like any other changed call.

/** Announces a question, given the start of its wait and an idempotency key. */
export type Notify = (start: HistoryRecord, key: string) => Promise<unknown>;

/** The enumerable properties of a question. They are JSON, so its times are strings. */
export interface QuestionFields<Data = unknown> {
  /** Its ID, which is safe in a URL. It stays the same through retries, a backup and an export. */
  readonly id: string;
  /** What was asked. Treat it as untrusted. It is `null` once the job's content has been deleted. */
  readonly data: Data;
  /**
   * `open` while it takes an answer. `withdrawn` means that its call was cancelled, or that its step has ended or was
   * discarded. `ended` means that its job has ended.
   */
  readonly state: 'open' | 'answered' | 'expired' | 'withdrawn' | 'ended';
  /** The ID of the job that has asked it. */
  readonly jobId: string;
  /** That job's label, or a short form of its input. */
  readonly label: string;
  /** Its number in `Job.steps`. */
  readonly step: number;
  /** When it was asked, in RFC 3339. */
  readonly since: string;
  /** Its deadline, in RFC 3339. */
  readonly until: string | null;
  /** The `by` of its answer. */
  readonly answeredBy: string | null;
}

/** Returns the answer to a question, or `null` after `ms`. Until then, the attempt ends. */
export async function runQuestion(
  routine: Routine,
  data: unknown,
  ms: number,
  notify: Notify | undefined,
): Promise<JobMessage | null> {
  const { store, check } = routine.execution;
  const match = routine.replay.matchCall(hashArguments(['question', data]));
  const call = routine.noteCall({ kind: 'question', name: 'question' }, match.start);
  const body = { key: match.key, parts: call.digests, notifies: notify !== undefined };
  // The wait is part of the work before it. A pause in between could otherwise make the job sleep past its deadline.
  let receipt: HistoryRecord | undefined;
  const ask = async (): Promise<HistoryRecord> => {
    const start = await startQuestion(routine, body, data, ms);
    if (notify === undefined) receipt = await receiveAnswer(routine, start);
    return start;
  };
  if (match.start) await play(routine, match.start, call);
  const start = match.start ?? (await live(routine, call, ask));
  // The record decides, because a deploy that adds or removes `notify` must not change the calls of a replay.
  if (start.body.notifies) {
    const step = notification(start, notify);
    await replayOr(routine, { kind: 'step', name: step.name }, [step.identity], async (stepMatch, stepCall) => {
      refuseIfEnded(routine, call, start); // only after its records, whose turns other branches await
      const isObsolete = notify === undefined || (match.start !== undefined && (await isClosed(routine, start)));
      const outcome = await finishStep(routine, { ...step, isObsolete }, stepMatch, stepCall);
      if (!check) receipt = await receiveAnswer(routine, start);
      return outcome;
    });
  }
  if (match.outcome) await play(routine, match.outcome, call);
  receipt ??= match.outcome ?? (await live(routine, call, () => receiveAnswer(routine, start), start));
  return store.messageOf(receipt);
}

async function startQuestion(routine: Routine, body: Body, question: unknown, ms: number): Promise<HistoryRecord> {
  const { space } = routine.execution.job;
  const askedAt = (await routine.guard(space.connection.transport.clusterTime())) / 1000;
  const until = ms === Infinity ? null : askedAt + ms / 1000;
  // The ID is random, so a link cannot answer another question that gets this record's number after a restore.
  const name = `qst_${randomBytes(16).toString('hex')}`;
  return startWait(routine, { name, question }, { ...body, askedAt }, until);
}

async function receiveAnswer(routine: Routine, start: HistoryRecord): Promise<HistoryRecord> {
  await letReplaysFinish(routine.execution);
  return resumeWait(routine, start, [start.name!]);
}

/**
 * Returns the step that announces a question.
 *
 * If the handler could catch its error and go on, the question would still take an answer that the job never gets.
 */
function notification(start: HistoryRecord, notify: Notify | undefined): Step {
  const run = (key: string): Promise<null> => notify!(start, key).then(() => null);
  return { name: 'notify', identity: start.name!, run, failsAttempt: true };
}

/** Returns whether a question has been answered or has expired. */
async function isClosed(routine: Routine, start: HistoryRecord): Promise<boolean> {
  const { name, body } = start;
  const { store } = routine.execution;
  const [now] = await routine.guard(store.poll([name!]));
  return store.hasMessage([{ topics: [name!], start }]) || ((body.until as number | null) ?? Infinity) <= now;
}
