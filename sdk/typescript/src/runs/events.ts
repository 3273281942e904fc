/** The `emit` and `events` verbs: add an event to a run, and follow a run's events. */

import { type Abortable, checkOptions, show } from '../config/arguments.js';
import { isChecking } from '../core/runtime/checking.js';
import { isPlainObject } from '../core/runtime/json.js';
import { copyPayload } from '../core/values/payloads.js';
import { callingJob } from '../core/work/job-context.js';
import { fakeRoutine } from '../durable/fake-routine.js';
import { ConfigError } from '../errors.js';
import { currentRun } from './current-run.js';
import { unlessRecorded } from './implicit-steps.js';
import { eventsApi, type EventsAPI, watch, type WatchedEvent, type WatchOptions } from './observing/event-log.js';
import { homeOf } from './placement.js';
import type { Run } from './run.js';

const APPLICATION_TYPE = /^[A-Za-z][\w:-]{0,63}$/;

/** An event of a run. */
export interface RunEvent {
  /** IDs increase over time. */
  id: string;
  /** The event type. Those of the cluster have a dot, such as `'task.failed'`, and those of `emit` have none. */
  type: string;
  at: Date;
  /** The data that was passed to `emit`, or the cluster's payload, whose fields depend on the type. */
  data: Record<string, unknown>;
  /** Pass it to `events` as `after` to resume after this event. */
  cursor: string;
  /** The job that the event is about, or whose handler emitted it. */
  jobId: string | null;
  /** The run in which it happened, which may be a descendant. */
  runId: string | null;
}

export interface EventsOptions extends Pick<WatchOptions, 'types' | 'signal'> {
  /**
   * A cursor to resume after, or `'start'` for the oldest retained event. Defaults to the first iteration. With `'start'`,
   * the iterator logs one warning if the space has already dropped the run's first events.
   */
  after?: string | undefined;
}

/** Call it for the events of the client's run, or use `list` and `watch` for those of the whole space. */
export interface RunEvents extends EventsAPI {
  /**
   * Iterates over the events of the run and its descendants.
   *
   * @throws CursorExpiredError The next events are no longer retained.
   */
  (options?: EventsOptions): AsyncGenerator<RunEvent, void>;
}

export function runEvent({
  eventId,
  type,
  createdAt,
  aggregate,
  scopeId,
  payload,
}: Omit<WatchedEvent, 'cursor'>): RunEvent {
  return {
    id: eventId,
    type,
    at: new Date(createdAt),
    data: type.includes('.') ? payload : (payload.data as RunEvent['data']),
    cursor: eventId,
    jobId: aggregate.type === 'task' ? aggregate.id : null,
    runId: scopeId,
  };
}

export function runEvents(home: Run): RunEvents {
  // A generator starts at its first iteration, which may be outside the `use` of its call.
  return Object.assign((options = {}) => events(currentRun(home), options), eventsApi(home.space));
}

export function checkAfter(after: unknown): string | undefined {
  if (after === undefined || (typeof after === 'string' && after !== '')) return after;
  throw new ConfigError(`after: must be the cursor of an event, or 'start', not ${show(after)}`);
}

async function* events(run: Run, options: EventsOptions): AsyncGenerator<RunEvent, void> {
  const { after, types, signal } = checkOptions(options, ['types', 'after', 'signal'], 'events');
  const fromOldest = checkAfter(after) === 'start';
  const info = await run.info(signal).catch((error: unknown) => {
    if (!signal?.aborted) throw error;
  });
  if (!info) return;
  const watching = { types, signal, scopeId: info.id, cursor: fromOldest ? undefined : after };
  for await (const event of watch(run.space, watching, fromOldest)) yield runEvent(event);
}

/** Returns the event's cursor. */
export async function emit(run: Run, type: string, data: object | undefined, options: Abortable): Promise<string> {
  const { signal } = checkOptions(options, ['signal'], 'emit');
  if (typeof type !== 'string' || !APPLICATION_TYPE.test(type)) {
    throw new ConfigError(
      `emit: the type must be a letter followed by at most 63 letters, digits, '_', ':' or '-', not ${show(type)}. ` +
        "Only the cluster's own types have a dot.",
    );
  }
  const payload = copyPayload(data ?? {}, 'event data');
  if (!isPlainObject(payload)) {
    throw new ConfigError(`emit: the data must be a plain object, such as { done: 3 }, not ${show(data)}`);
  }
  if (isChecking()) return '';
  const fake = fakeRoutine();
  if (fake !== undefined) return fake.emit(type, payload);
  run = homeOf(run, 'emit', type, payload);
  const space = run.space.pin();
  const request = async (): Promise<string> => {
    const { id: scopeId } = await run.join(signal);
    const send = async (delivery?: object): Promise<string> =>
      (await space.call('POST /events', { body: { scopeId, type, payload, ...delivery }, signal })).eventId;
    return callingJob(space)?.delivery.withProof(send) ?? send();
  };
  return unlessRecorded(run, ['emit', type, payload], () => run.monitor(request), { atOnce: true });
}
