/**
 * Reads a history that began in an earlier format as one of the current format. No other module knows the earlier notes.
 *
 * Steps, waits, model calls and outcomes have never changed. Only the notes on other jobs are translated, in memory. They
 * keep their numbers, so the stored history stays as it is. This module does no I/O.
 */

import type { Task } from '../../tasks.js';
import { type Body, HANDLER, History, type HistoryRecord, isStart, timeoutsOf } from './rules.js';

/** The format in which this SDK stores every history that it writes to. */
export const FORMAT = 6;
const NEVER = 1_000_000; // exceeds the number of any record

/** What the first worker of a history left out, and a replay must therefore not expect. */
export class Origin {
  /**
   * @param format The format in which the history began.
   * @param mayPoll Whether it began in a plain queue, whose handler could poll a job with `RetryLater` after a step.
   * @param jobIds The jobs that its notes name by an ID which no step has returned.
   */
  constructor(
    readonly format = FORMAT,
    readonly mayPoll = false,
    readonly jobIds: ReadonlySet<string> = new Set(),
  ) {}

  /** Whether a wait for a job may have returned without a record. All waits for a job then share one count. */
  get lacksResults(): boolean {
    return this.format < 5;
  }

  get lacksFurtherServers(): boolean {
    return this.format < 4;
  }
}

/** Returns the records of a history in the current format. */
export function upcast(
  records: readonly HistoryRecord[],
  imported: ReadonlySet<number>,
  { isHalfFull }: { isHalfFull: boolean },
): { records: HistoryRecord[]; origin: Origin } {
  const history = new History();
  records.forEach((record) => history.add(record));
  const first = history.firstCall()?.body;
  const hasEarlierNote = records.some((each) => !('deadline' in each.body) && jobsIn(each).length > 0);
  const format = first ? (first.firstFormat ?? ('job' in first ? 2 : 1)) : hasEarlierNote ? 4 : FORMAT;
  if (format >= 5) return { records: [...records], origin: new Origin(format) };
  const isPlain = first !== undefined && !('agent' in first);
  const notes = new Notes(history, records, isPlain, isPlain && isHalfFull);
  const named = new Set<string>();
  for (const [routine, byJob] of notes.facts) {
    for (const [jobId, facts] of byJob) {
      notes.translate(routine, jobId, facts);
      if (!imported.has(facts.at(-1)!.number) && !notes.sent.has(jobId)) named.add(jobId);
    }
  }
  return {
    records: records.map((each) => ({ ...each, body: notes.bodies.get(each.number) ?? each.body })),
    origin: new Origin(format, isPlain, named),
  };
}

function jobsIn({ body }: HistoryRecord): string[] {
  if ('deadline' in body) {
    const job = /^\S+ \S+ (.*)#/.exec(body.deadline as string)?.[1];
    return job && !job.startsWith('step ') ? [job] : [];
  }
  if (body.child !== undefined && !('awaits' in body)) return [body.child];
  return Object.keys({ ...(body.timeouts as object), ...(body.open as object) });
}

class Notes {
  readonly bodies = new Map<number, Body>();
  readonly facts = new Map<number, Map<string, HistoryRecord[]>>();
  readonly sent = new Map<string, HistoryRecord[]>();
  readonly #starts = new Map<number, HistoryRecord>();
  readonly #endings = new Map<string, HistoryRecord[]>();

  constructor(
    private readonly history: History,
    records: readonly HistoryRecord[],
    private readonly isPlain: boolean,
    private readonly hasLostEndings: boolean,
  ) {
    for (const each of records) {
      const { body, name } = each;
      if (isStart(each)) this.#starts.set(each.number, each);
      for (const jobId of jobsIn(each))
        this.facts.getOrInsert(each.parent, new Map()).getOrInsert(jobId, []).push(each);
      if (body.child !== undefined) this.#endings.getOrInsert(body.child, []).push(each);
      const sent: unknown = name?.startsWith('send:') && 'value' in body && JSON.parse(body.value as string);
      if (Array.isArray(sent) && sent.length > 0) this.sent.getOrInsert(String(sent[0]), []).push(each);
    }
  }

  #name(routine: number, jobId: string): string {
    for (let beganAt = NEVER; ;) {
      const outcome = this.sent.get(jobId)?.find(({ parent, number }) => parent === routine && number < beganAt);
      if (outcome) return `step ${outcome.ends}`;
      const start = this.#starts.get(routine);
      if (routine === HANDLER || start === undefined) return jobId;
      beganAt = routine;
      routine = start.parent;
    }
  }

  translate(routine: number, jobId: string, facts: readonly HistoryRecord[]): void {
    const name = this.#name(routine, jobId);
    const trial = this.history.notesIn(routine, 'forgetsAfter')[0]?.number ?? NEVER;
    let calls = 0;
    let hasGivenUp = false;
    let wasOpen = false;
    let replaced: HistoryRecord | undefined;
    for (const [at, note] of facts.entries()) {
      const old = note.body;
      const body = this.bodies.getOrInsert(note.number, {});
      if ('deadline' in old) {
        Object.assign(body, old, { deadline: (old.deadline as string).replace(` ${jobId}#`, ` ${name}#`) });
      } else if ('child' in old) {
        for (const field of ['child', 'task', 'isReference']) if (field in old) body[field] = old[field];
        const place = replaced ?? note;
        const later = facts.slice(at + 1).find((each) => !('deadline' in each.body));
        if (note.number > trial) continue;
        if ((old.task as Task).state !== 'SUCCEEDED') {
          const until = this.#answersUntil(note, place, later);
          if (until === undefined) {
            replaced = place;
            continue;
          }
          body.answersUntil = until;
        }
        calls++;
        Object.assign(body, { awaits: name, call: hasGivenUp ? 0 : calls, ordered: wasOpen || !!place.body.ordered });
        if (replaced) body.turn = replaced.number;
        replaced = undefined;
        wasOpen = false;
      } else {
        const misses = (body.misses ??= {}) as Record<string, unknown>;
        body.ordered = Boolean(old.ordered);
        const timeouts = (old.timeouts as Record<string, [number, number]>)[jobId];
        if (timeouts) {
          calls = timeouts[1];
          misses[timeoutsOf(name)] = [...timeouts, null];
        }
        const seconds = (old.open as Record<string, number>)[jobId];
        if (seconds === undefined) continue;
        replaced = undefined;
        wasOpen = true;
        body.notBefore = { ...(body.notBefore as object), [name]: this.#firstSeen(jobId, note) };
        if (seconds) {
          hasGivenUp = true;
          misses[name] = [calls + 1, calls + 1, seconds];
        }
      }
    }
  }

  #answersUntil(failure: HistoryRecord, place: HistoryRecord, later: HistoryRecord | undefined): number | undefined {
    const raised = this.history.notesIn(failure.parent, 'raised').flatMap(({ body }) => body.raised as string[]);
    if (raised.includes((failure.body.task as Task).id)) return undefined;
    if (later && later.generation !== failure.generation && this.isPlain) return undefined;
    const records = this.history.recordsIn(failure.parent);
    const marker = records.find(({ body }) => 'upcast' in body)?.number ?? NEVER;
    const end = Math.min(later?.number ?? NEVER, marker);
    const between = records.filter(({ number, body }) => 'key' in body && place.number < number && number < end);
    return (later ? between.findLast(isStart) : between.at(-1))?.number;
  }

  #firstSeen(jobId: string, opened: HistoryRecord): number {
    const seen = this.#endings.get(jobId)?.find(({ number }) => number > opened.number);
    return seen?.number ?? (this.hasLostEndings ? opened.number : NEVER);
  }
}
