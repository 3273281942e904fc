/**
 * The progress of a job: its status, and the stream of the events that its handler emits.
 *
 * The stream reads the job, and then watches its events. If the job ends later, the cluster's event for that arrives too,
 * so the job is read again only after that event, or after the cursor has expired. A job can also be deleted without an
 * event, which a read after every `EMPTY_POLLS_MAX` empty long polls detects.
 *
 * A space drops its oldest events, but a job keeps its latest one. The stream yields that copy once it has passed the
 * event's position without finding it. The cluster does not know which of a job's events it has dropped, so the stream
 * warns if it has dropped any and the caller lacks the latest one.
 */

import type { Space } from '../../core/session/space.js';
import { HOLD_MS } from '../../core/waits/long-poll.js';
import { isUnfinished, type Task } from '../../core/waits/tasks.js';
import { CursorExpiredError } from '../../errors.js';
import { type EventPage, runEvent, type RunEvent, warnOfGap } from '../../runs/events.js';

const STATES = {
  PENDING: 'waiting',
  RUNNING: 'running',
  SUCCEEDED: 'succeeded',
  FAILED: 'failed',
  CANCELLED: 'cancelled',
  EXPIRED: 'expired',
} as const;
const END_EVENTS = new Set(['task.succeeded', 'task.failed', 'task.cancelled', 'task.expired']);
const EMPTY_POLLS_MAX = 10;

/** The messages and other jobs that a job waits for. */
export interface WaitsFor {
  /** The topics on which it waits for a message. */
  topics: string[];
  /** The earliest deadline of those waits. */
  until: Date | null;
  /** The number of unfinished jobs that it waits for, including those of its gathers. */
  jobs: number;
}

/**
 * The state of a job's latest generation.
 *
 * `runId` and `firstId` are not enumerable, so a copy lacks them, and so does the result of a step. `JSON.stringify`
 * writes the `firstId` of a retried job.
 */
export interface JobStatus {
  id: string;
  /** `delayed` covers a paused job, a backoff and the `delay` of `send`. A `waiting` job is ready for a worker. */
  state: 'waiting' | 'delayed' | 'running' | 'succeeded' | 'failed' | 'cancelled' | 'expired';
  /** The number of attempts that it has used, including a running one. */
  attempt: number;
  partition: string | null;
  delayedUntil: Date | null;
  /** Why the job ended without a result, or else the error of its last failed attempt. */
  error: string | null;
  /** The latest event that its handler passed to `emit`. */
  event: RunEvent | null;
  /** The first ID of the job whose handler sent it. */
  parentId?: string;
  /** Present while it waits for a message or for other jobs. Only `status` reports it. */
  waitsFor?: WaitsFor;
  /** The quota, pool or budget for which its handler is waiting. Only `status` reports it. */
  limitedBy?: string;
  /** The ID of the job's run. A job of a `gather` is in a child run that the call has created. */
  readonly runId?: string;
  /** The job's ID before any retry. It is missing if the cluster did not store it at the last retry. */
  readonly firstId?: string;
}

export function jobStatus(task: Task): JobStatus {
  const { id, state, attempt, partition = null, delayedUntil, lastError, outcomeReason, lastEvent } = task;
  const status: JobStatus = {
    id,
    state: delayedUntil === undefined ? STATES[state] : 'delayed',
    attempt,
    partition,
    delayedUntil: delayedUntil === undefined ? null : new Date(delayedUntil),
    error: state === 'FAILED' ? failureText(task) : (outcomeReason ?? lastError ?? null),
    event: lastEvent
      ? runEvent({ ...lastEvent, aggregate: { type: 'task', id }, payload: { data: lastEvent.data } })
      : null,
    ...(task.parentId !== undefined && { parentId: task.parentId }),
    ...(task.waitsFor && { waitsFor: parseWaits(task.waitsFor) }),
    ...(task.limitedBy !== undefined && { limitedBy: task.limitedBy }),
  };
  // Enumerable properties would change the key of a recorded step that has a status among its arguments.
  return Object.defineProperties(status, {
    runId: { value: task.scopeId },
    firstId: { value: task.originId ?? (task.retryOf === undefined ? id : undefined) },
    ...(task.originId !== undefined && { toJSON: { value: () => ({ ...status, firstId: task.originId }) } }),
  });
}

/** Returns why a failed job has failed. */
export function failureText({ outcomeReason = 'failed', lastError }: Task): string {
  if (outcomeReason === 'attempts_exhausted' && lastError) return `no attempts are left; last error: ${lastError}`;
  return outcomeReason.replace(/^(handler_error|budget_refused): /, '');
}

function parseWaits({ messages, tasks, groups }: NonNullable<Task['waitsFor']>): WaitsFor {
  const deadlines = messages.flatMap(({ until }) => (until === null ? [] : [Date.parse(until)]));
  return {
    topics: [...new Set(messages.flatMap(({ topics }) => topics))],
    until: deadlines.length === 0 ? null : new Date(Math.min(...deadlines)),
    jobs: groups.reduce((sum, { pending }) => sum + pending, tasks.length),
  };
}

/** How far a stream has read. */
export interface Position {
  /** Where the next page starts, or `undefined` for the oldest retained event. */
  cursor: string | undefined;
  /** The ID up to which the caller has the events. IDs sort in the order of their events. */
  yielded: string;
  /** The generation that the cursor belongs to. Empty while the cursor is the caller's own. */
  jobId: string;
  /** Whether that generation is known not to have ended before the cursor. */
  unfinished: boolean;
  /** The long polls that have timed out since the job was read. */
  emptyPolls: number;
  /** Whether the stream has warned of dropped events. */
  warned: boolean;
}

/** Returns the start of a stream, from the `after` option of `events`. */
export function positionAfter(after: string | undefined): Position {
  const cursor = after === 'start' ? undefined : after;
  return { cursor, yielded: cursor ?? '', jobId: '', unfinished: false, emptyPolls: 0, warned: false };
}

/** Returns the handler's next events, unless the job has ended and has no more. `read` returns its latest generation. */
export async function nextJobPage(
  space: Space,
  read: (signal: AbortSignal | undefined) => Promise<Task>,
  from: Position,
  signal: AbortSignal | undefined,
): Promise<{ events: RunEvent[]; next: Position } | undefined> {
  const [{ yielded }, resuming] = [from, from.jobId === '' && from.cursor !== undefined];
  let at = from;
  let latest: RunEvent | null = null;
  if (!at.unfinished) {
    const task = await read(signal);
    const unfinished = isUnfinished(task);
    latest = jobStatus(task).event;
    if (!unfinished && !resuming && (latest === null || latest.id <= yielded)) return undefined;
    // The cursor of an earlier generation can be past the first events of this one.
    const cursor = resuming || at.jobId === task.id ? at.cursor : undefined;
    at = { ...at, cursor, jobId: task.id, unfinished, emptyPolls: 0 };
  }
  let page: EventPage;
  try {
    page = await fetchPage(space, at, signal);
  } catch (error) {
    if (!(error instanceof CursorExpiredError) || (resuming && latest?.id !== yielded)) throw error;
    return { events: [], next: { ...at, cursor: undefined, unfinished: false } };
  }
  // Only a page without a cursor is incomplete: the first of a generation, or the one after a cursor has expired.
  if (page.incomplete && latest && latest.id > yielded && !at.warned) {
    warnOfGap(space, `job ${at.jobId}`);
    at = { ...at, warned: true };
  }
  const events = page.events
    .filter(({ type, eventId }) => !type.includes('.') && eventId > yielded)
    .map((event) => runEvent({ ...event, payload: event.payload as Record<string, unknown> }));
  if (latest && latest.id > yielded && latest.id <= page.nextCursor && !events.some(({ id }) => id === latest.id)) {
    events.unshift(latest); // it was dropped, so it precedes every retained event
  }
  const emptyPolls = at.emptyPolls + Number(at.cursor !== undefined && page.events.length === 0 && !page.more);
  const unfinished =
    at.unfinished && emptyPolls < EMPTY_POLLS_MAX && !page.events.some(({ type }) => END_EVENTS.has(type));
  return {
    events,
    next: { ...at, cursor: page.nextCursor, yielded: events.at(-1)?.id ?? yielded, unfinished, emptyPolls },
  };
}

function fetchPage(space: Space, at: Position, signal: AbortSignal | undefined): Promise<EventPage> {
  const query = { aggregate: `task:${at.jobId}`, cursor: at.cursor };
  return at.unfinished && at.cursor !== undefined
    ? space.call('GET /watch', { query: { ...query, waitSeconds: HOLD_MS / 1000 }, holdMs: HOLD_MS, signal })
    : space.call('GET /events', { query, signal });
}
