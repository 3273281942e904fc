/** Counts the rows and the spending of a batch, and shows them on a terminal. */

import { clearScreenDown, cursorTo, moveCursor } from 'node:readline';
import { now } from '../../core/runtime/clock.js';
import { printable } from '../../core/runtime/log.js';
import { formatAmount } from '../../core/runtime/money.js';
import { signed, type SpendingRow } from '../../runs/spending.js';

const BAR_WIDTH = 10;

/** How far a loop over a `Batch` has come. */
export interface BatchProgress {
  /** The number of rows, if that is known. */
  total: number | undefined;
  /** The number of rows that have ended, including the failed and the reused ones. */
  done: number;
  /** The number of rows with an error. */
  failed: number;
  /** The number of rows whose job had ended before they were sent. */
  reused: number;
  /** An estimate from the latest loop in which rows have run. It needs such a loop, and a `total`. */
  secondsLeft: number | undefined;
  /** What the batch has been charged, by the name of the budget. It includes earlier loops. */
  spent: Record<string, string>;
  /** The same for the end of the batch. It is empty without `secondsLeft`. */
  projected: Record<string, string>;
  /** The currency of each of those budgets, such as `'USD'`. */
  currencies: Record<string, string>;
  /** What the unfinished jobs wait for, such as `'2 jobs wait for the answer to a question'`. */
  waits: string[];
  /** The builds that have produced the results, if workers have `RUNSTATE_BUILD`. */
  builds: Set<string>;
}

export function noProgress(total: number | undefined): BatchProgress {
  const counts = { total, done: 0, failed: 0, reused: 0 };
  return { ...counts, secondsLeft: undefined, spent: {}, projected: {}, currencies: {}, waits: [], builds: new Set() };
}

/** The time and the amounts that a row takes on average. The next loop reads it from an event, in either SDK. */
export interface PerRow {
  seconds: number;
  amounts: Record<string, string>;
}

/** Keeps the spending and the estimates of one loop. */
export class Tracker {
  perRow: PerRow | undefined;
  readonly #progress: BatchProgress;
  readonly #beganAt = now();
  #ran = 0;
  #seconds = 0; // until the latest of those rows ended
  #spentBefore: Map<string, bigint> | undefined;

  constructor(progress: BatchProgress) {
    this.#progress = progress;
  }

  /** Counts rows whose job has ended during the loop. Only these show what a row costs. */
  count(rows: number): void {
    this.#ran += rows;
    this.#seconds = (now() - this.#beganAt) / 1000;
  }

  /**
   * Updates the spending and the estimates. Call it first before any job is sent.
   *
   * An earlier loop's figures serve only the final estimate, or a resumed batch would count its finished rows again.
   */
  estimate(spending: readonly SpendingRow[], { isFinal = false } = {}): void {
    const progress = this.#progress;
    const spent = new Map<string, bigint>();
    for (const { budget, amount, currency } of spending) {
      spent.set(budget, (spent.get(budget) ?? 0n) + signed(amount));
      progress.currencies[budget] = currency;
    }
    const format = (change: (amount: bigint, name: string) => bigint): Record<string, string> =>
      Object.fromEntries(spent.entries().map(([name, amount]) => [name, formatAmount(change(amount, name))]));
    const before = (this.#spentBefore ??= spent);
    progress.spent = format((amount) => amount);
    if (this.#ran > 0) {
      const amounts = format((amount, name) => (amount - (before.get(name) ?? 0n)) / BigInt(this.#ran));
      this.perRow = { seconds: this.#seconds / this.#ran, amounts };
    }
    if ((this.#ran === 0 && !isFinal) || this.perRow === undefined || progress.total === undefined) return;
    const { seconds, amounts } = this.perRow;
    const left = Math.max(progress.total - progress.done, 0);
    progress.secondsLeft = seconds * left;
    progress.projected = format((amount, name) => amount + signed(amounts[name] ?? '0') * BigInt(left));
  }
}

/** Returns the line that a loop shows. */
export function summarize(progress: BatchProgress): string {
  const { done, total, failed, reused, secondsLeft, spent, projected, currencies } = progress;
  const parts = [total === undefined ? `${done} rows` : `${done}/${total} rows`];
  if (failed > 0) parts.push(`${failed} failed`);
  if (reused > 0) parts.push(`${reused} reused`);
  if (secondsLeft) parts.push(`${clockTime(secondsLeft)} left`);
  for (const [name, amount] of Object.entries(spent)) {
    const expected = projected[name] ?? amount;
    const of = expected === amount ? '' : ` of about ${money(expected)}`;
    parts.push(`${name} ${money(amount)}${of} ${currencies[name]}`);
  }
  return parts.join(', ');
}

function clockTime(seconds: number): string {
  const duration = Temporal.Duration.from({ seconds: Math.round(seconds) }).round({ largestUnit: 'hours' });
  return duration.toLocaleString('en', { style: 'digital' });
}

function money(amount: string): string {
  return Number(amount).toFixed(Number(amount) < 1 ? 4 : 2);
}

/** Shows a line for the rows, and one for what they wait for. Without a terminal, it shows nothing. */
export class Bar {
  readonly #progress: BatchProgress;
  readonly #isShown: boolean;
  #lines = 0;

  constructor(progress: BatchProgress, isWanted: boolean) {
    this.#progress = progress;
    this.#isShown = isWanted && process.stderr.isTTY;
  }

  draw(): void {
    if (!this.#isShown) return;
    const { done, total, waits } = this.#progress;
    const bar = total ? '█'.repeat(BAR_WIDTH * Math.min(done / total, 1)).padEnd(BAR_WIDTH + 1) : '';
    const lines = [bar + summarize(this.#progress), waits.join('; ')].filter((line) => line !== '');
    this.clear();
    const width = (process.stderr.columns || 80) - 1; // a line that wraps could not be cleared
    process.stderr.write(lines.map((line) => `${printable(line).slice(0, width)}\n`).join(''));
    this.#lines = lines.length;
  }

  /** Makes room for what the body of the loop prints. */
  clear(): void {
    if (this.#lines === 0) return;
    cursorTo(process.stderr, 0);
    moveCursor(process.stderr, 0, -this.#lines);
    clearScreenDown(process.stderr);
    this.#lines = 0;
  }
}
