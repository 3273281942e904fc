/**
 * The `emit` and `events` verbs, and the handle of the event log.
 *
 * Each space has an ordered event log that records state changes, such as an acquired claim or a failed task.
 */

import { type Abortable, checkCount, checkOptions, show } from '../config/arguments.js';
import { isChecking } from '../core/runtime/call-state.js';
import { isPlainObject } from '../core/runtime/json.js';
import type { Space } from '../core/session/space.js';
import type { Wire } from '../core/transport/routes.js';
import { copyPayload } from '../core/values/payloads.js';
import { HOLD_MS, retryTransient } from '../core/waits/long-poll.js';
import { callingJob, duringAttempt } from '../core/work/job-context.js';
import { fakeRoutine } from '../durable/fake-routine.js';
import { ConfigError } from '../errors.js';
import { homeOf, unlessRecorded } from './implicit-steps.js';
import { currentRun, type Run } from './run.js';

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
  const unlessChecking = async (): Promise<string> => (isChecking() ? '' : run.monitor(request));
  return unlessRecorded(run, ['emit', type, payload], unlessChecking, { atOnce: true });
}

export function runEvents(home: Run): RunEvents {
  // A generator starts at its first iteration, which may be outside the `use` of its call.
  return Object.assign((options = {}) => events(currentRun(home), options), eventsApi(home.space));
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

export function checkAfter(after: unknown): string | undefined {
  if (after === undefined || (typeof after === 'string' && after !== '')) return after;
  throw new ConfigError(`after: must be the cursor of an event, or 'start', not ${show(after)}`);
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

export type EventPage = Wire<'EventPage'>;
/** An event from `watch`. To resume after it, for example after a restart, pass its `cursor`. */
export type WatchedEvent = Omit<Wire<'EventView'>, 'payload'> & { payload: Record<string, unknown>; cursor: string };

export interface WatchOptions {
  /** Resume after this event. By default, the stream starts at its first iteration. */
  cursor?: string | undefined;
  /** Only events of these types, such as `'claim.lapsed'`. */
  types?: string | Iterable<string> | undefined;
  /** Only events about this object, such as `{ type: 'claim', id: key }`. */
  aggregate?: { type: string; id: string } | undefined;
  /** Only events of this run and its descendants. */
  scopeId?: string | undefined;
  /** The maximum number of events per request, from 1 to 1000. */
  limit?: number | undefined;
  /** The duration of each long poll, from 1 to 30. */
  waitSeconds?: number | undefined;
  /** Ends the iteration, without an error. */
  signal?: AbortSignal | undefined;
}

/** Reads the event log of a space. Available as `rs.events`. */
export interface EventsAPI {
  /** Returns one page of past events: those after `cursor`, or else the oldest. `limit` defaults to 100. */
  list(options?: { cursor?: string; limit?: number }): Promise<EventPage>;

  /**
   * Iterates over events as they happen, in order and without gaps or duplicates, even across node failures.
   *
   * @throws CursorExpiredError The reader fell so far behind that the next events are no longer retained.
   */
  watch(options?: WatchOptions): AsyncGenerator<WatchedEvent, void>;
}

function eventsApi(space: Space): EventsAPI {
  return {
    list: async (options = {}) =>
      space.call('GET /events', { query: checkOptions(options, ['cursor', 'limit'], 'list') }),
    watch: (options = {}) => watch(space, options),
  };
}

/**
 * With `fromOldest`, a stream without a cursor begins at the oldest retained event of the run `scopeId`, and warns if
 * that is not the run's first.
 */
async function* watch(space: Space, options: WatchOptions, fromOldest = false): AsyncGenerator<WatchedEvent, void> {
  checkOptions(options, ['cursor', 'types', 'aggregate', 'scopeId', 'limit', 'waitSeconds', 'signal'], 'watch');
  const { aggregate, scopeId, limit, signal } = options;
  if (aggregate !== undefined && !(aggregate?.type && aggregate.id)) {
    throw new ConfigError(`aggregate: must have the properties type and id, not ${show(aggregate)}`);
  }
  const types = joinTypes(options.types ?? []);
  const filter = { types, aggregate: aggregate && `${aggregate.type}:${aggregate.id}`, scopeId, limit };
  const fetch = (cursor: string | undefined, waitSeconds: number, signal?: AbortSignal): Promise<EventPage> =>
    space.call('GET /watch', { query: { ...filter, cursor, waitSeconds }, holdMs: waitSeconds * 1000, signal });
  const fetchFirst = (): Promise<EventPage> =>
    fromOldest ? space.call('GET /events', { query: filter, signal }) : fetch(undefined, 0, signal);
  const waitSeconds = checkCount(options.waitSeconds ?? HOLD_MS / 1000, 'waitSeconds', 1, 30);
  try {
    for (let cursor = options.cursor ?? undefined; ;) {
      // Without a cursor, an outage is an error: retrying would skip the events that happen meanwhile.
      const { events, nextCursor, incomplete } = await (cursor === undefined
        ? fetchFirst()
        : duringAttempt(signal, (signal) =>
            retryTransient(space, () => fetch(cursor, waitSeconds, signal), { signal }),
          ));
      if (incomplete) warnOfGap(space, `run ${scopeId}`);
      for (const event of events) {
        signal?.throwIfAborted();
        const payload = (event.payload ?? {}) as Record<string, unknown>;
        // The last event's cursor also skips any later events that did not match the filter.
        yield { ...event, payload, cursor: event === events.at(-1) ? nextCursor : event.eventId };
      }
      cursor = nextCursor;
    }
  } catch (error) {
    if (!signal?.aborted) throw error;
  }
}

/** Returns the query parameter for event types, or `undefined` for all types. */
function joinTypes(types: string | Iterable<string>): string | undefined {
  const names = typeof types === 'object' && Symbol.iterator in types ? [...types] : [types];
  if (names.some((name) => typeof name !== 'string')) {
    throw new ConfigError(
      `types: must be an event type or a list of them, such as ['task.failed'], not ${show(types)}`,
    );
  }
  return names.join(',') || undefined;
}

/** Warns that events of `subject`, a run or a job, were dropped before a reader got them. */
export function warnOfGap(space: Space, subject: string): void {
  space.session.warn(
    `events() may have missed events of ${subject}, because the space has dropped its oldest events. To deliver an ` +
      "agent's answer, use stream: true and job.stream(). Otherwise, raise the space's eventCount or eventDays setting.",
  );
}
