/** Each space has an ordered event log that records state changes, such as an acquired claim or a failed task. */

import { checkCount, checkOptions, show } from '../../config/arguments.js';
import type { Space } from '../../core/session/space.js';
import type { Wire } from '../../core/transport/routes.js';
import { HOLD_MS, retryTransient } from '../../core/waits/long-poll.js';
import { duringAttempt } from '../../core/work/job-context.js';
import { ConfigError } from '../../errors.js';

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

export function eventsApi(space: Space): EventsAPI {
  return {
    list: async (options = {}) =>
      space.call('GET /events', { query: checkOptions(options, ['cursor', 'limit'], 'list') }),
    watch: (options = {}) => watch(space, options),
  };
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

/**
 * With `fromOldest`, a stream without a cursor begins at the oldest retained event of the run `scopeId`, and warns if
 * that is not the run's first.
 */
export async function* watch(
  space: Space,
  options: WatchOptions,
  fromOldest = false,
): AsyncGenerator<WatchedEvent, void> {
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
