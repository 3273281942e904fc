/** Remembers the refusals of budgets during a job or a `once` call, whose agent may catch them and return a result. */

import type { RunstateError } from '../../errors.js';
import { callStorage } from '../runtime/call-state.js';
import { tryJson } from '../runtime/json.js';

const OF_A_KEY = /budget [\\'"].{1,600}?\][\\'"]+ has [\d.]+ of /; // the cluster's message, maybe escaped
const QUOTED_LETTERS = 4; // of a message after the budget's name: "has" and a digit, or the start of a key

/** A `BudgetExceededError`, or a `TaskFailedError` if the budget has refused an awaited job. */
export type Refusal = RunstateError & { budget: string | undefined; key: string | undefined };

export class Refusals {
  /** The first for money that was spent, and not only reserved by other calls. */
  cap: Refusal | undefined;
  readonly #byBudget = new Map<string, Refusal>();

  add(error: Refusal, isCap: boolean): void {
    this.#byBudget.set(error.budget ?? '', error);
    if (isCap) this.cap ??= error;
  }

  /** Returns the refusal whose message some JSON data quotes. Agents escape and shorten such messages. */
  quotedIn(data: unknown): Refusal | undefined {
    const text = letters(tryJson(() => data) ?? '');
    return [...this.#byBudget.values()].find((error) => text.includes(excerpt(error)));
  }

  /** Returns whether JSON data names a budget that has refused one customer or run, in whatever words. */
  isSplitBudgetNamedIn(data: unknown): boolean {
    const text = letters(tryJson(() => data) ?? '');
    return [...this.#byBudget].some(([name, { key }]) => key && text.includes(letters(`budget ${name}`)));
  }
}

/**
 * The refusals of the running routine of a durable job.
 *
 * Unlike the routine itself, this stays set in a `once` function, whose result the routine may go on to record.
 */
export const routineRefusals = callStorage<Refusals>();

/** Returns whether JSON data quotes the refusal of any customer or run, which a sub-agent may have met elsewhere. */
export function quotesRefusedKey(data: unknown): boolean {
  return OF_A_KEY.test(tryJson(() => data) ?? '');
}

/** Returns the letters by which a quotation is recognized. A deliberate fallback may well name the budget alone. */
function excerpt(error: Refusal): string {
  const message = letters(error.message);
  const name = letters(`budget ${error.budget ?? ''}`);
  const start = Math.max(message.indexOf(name), 0);
  return message.slice(start, start + name.length + QUOTED_LETTERS);
}

/** Keeps only the characters that no escaping changes. */
function letters(text: string): string {
  return text.replace(/\\u[0-9a-f]{4}|[^A-Za-z0-9]/g, '');
}
