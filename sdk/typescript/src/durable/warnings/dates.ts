/**
 * Notices today's date in a model request, which would be another request at a wake on a later day.
 *
 * The date is harmless if it comes from something that a replay repeats. The SDK cannot trace it through the handler, so
 * it stays quiet if any such source has that date, in any spelling.
 */

import { tryJson } from '../../core/runtime/json.js';
import type { Store } from '../history/store.js';

const MONTHS = ['Jan', 'Feb', 'Mar', 'Apr', 'May', 'Jun', 'Jul', 'Aug', 'Sep', 'Oct', 'Nov', 'Dec'];
const RESULT_FIELDS = ['value', 'error', 'summary', 'content', 'task']; // of the records' bodies

/** Returns the pattern of a date, whose `month` counts from 1. sdk/fixtures/dates.json specifies it for both SDKs. */
export function spellings(year: number, month: number, day: number): RegExp {
  const name = `${MONTHS[month - 1]}[a-z]*\\.?`;
  const ordinal = `0?${day}(st|nd|rd|th)?`;
  const forms = [
    `${year}[-/]0?${month}[-/]0?${day}`,
    `(${name} +${ordinal}|${ordinal} ${name}),? (\\d\\d:\\d\\d:\\d\\d )?${year}`,
    `(0?${month}/0?${day}|0?${day}[./]0?${month})[./]${year}`,
  ];
  return new RegExp(`(?<!\\d)(${forms.join('|')})(?!\\d)`);
}

function findToday(data: unknown): string | undefined {
  const text = tryJson(() => data) ?? '';
  const now = new Date();
  const local = spellings(now.getFullYear(), now.getMonth() + 1, now.getDate());
  const utc = spellings(now.getUTCFullYear(), now.getUTCMonth() + 1, now.getUTCDate());
  return (local.exec(text) ?? utc.exec(text))?.[0];
}

/** Follows where one attempt may have got today's date. */
export class DateWatch {
  #hasSource = false;
  /** The numbers of records, so that a long conversation searches each once. */
  readonly #searched = new Set<number>();

  constructor(private readonly store: Store) {}

  /** Notes JSON data that a replay gets again, but not from the history: the input, or a result of `once`. */
  noteSource(data: unknown): void {
    this.#hasSource ||= findToday(data) !== undefined;
  }

  /** Returns today's date as some texts spell it, unless it has a source. */
  findUnexplained(texts: readonly string[]): string | undefined {
    const { store } = this;
    const found = this.#hasSource || store.hasStartNote ? undefined : findToday(texts);
    if (found === undefined) return undefined;
    const records = new Set(RESULT_FIELDS.flatMap((name) => store.history.recordsWith(name)));
    const unsearched = [...records].filter(({ number }) => !this.#searched.has(number));
    this.noteSource([
      store.messageData(),
      unsearched.map(({ body }) => RESULT_FIELDS.map((name) => body[name] ?? null)),
    ]);
    unsearched.forEach(({ number }) => this.#searched.add(number));
    return this.#hasSource ? undefined : found;
  }
}
