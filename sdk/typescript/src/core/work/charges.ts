/** Decides what a call is charged, for every way in which it can end. ops/docs/reference/budgets.md has the table. */

import { checkCount, checkOptions } from '../../config/arguments.js';
import { ConfigError } from '../../errors.js';
import { callStorage, isChecking } from '../runtime/call-state.js';
import { describeError } from '../runtime/log.js';
import { type Amount, parseAmount } from '../runtime/money.js';
import type { Space } from '../session/space.js';
import { type CallTracker, abortsWork } from './call-tracking.js';
import { ALONE, type Ending, type SendEnd } from './endings.js';
import { currentJob, type JobContext } from './job-context.js';

export type Cost = (result: never) => Amount | PromiseLike<Amount>;

/** What a bill is paid to: money to a budget, or units to a limit. */
export interface Account {
  readonly kind: 'budget' | 'limit';
  readonly name: string;
  readonly space: Space;
  /** Charges the call's total, and releases the rest. Never throws. */
  settle(total: bigint, send: SendEnd): Promise<void>;
}

const KINDS = {
  budget: {
    parse: parseAmount,
    reporter: 'reportCost',
    where: 'wrapped by `budget`, or in the handler of a queue with a `budget`',
  },
  limit: {
    parse: (units: Amount, what: string) => BigInt(checkCount(units, what, 0)),
    reporter: 'reportUnits',
    where: "wrapped by `limit` with a `cost`, which can be 'reported'",
  },
};

const reporting = callStorage<readonly Bill[]>();

function max(a: bigint, b: bigint): bigint {
  return a > b ? a : b;
}

/** What one call owes to one budget or limit. */
export class Bill {
  readonly kind: Account['kind'];
  readonly name: string;
  /** The sum that was passed to `reportCost` or `reportUnits`. */
  reported = 0n;
  /** Whether the call has ended, so that it accepts no more reports. */
  ended = false;
  readonly #charge: Account;
  readonly #reserved: bigint;
  readonly #cost: Cost | undefined;
  readonly #unpaid: JobContext['unpaid'] | undefined;
  #hasReports = false;

  constructor(
    readonly call: CallTracker,
    charge: Account,
    reserved: bigint,
    cost: Cost | undefined,
  ) {
    this.kind = charge.kind;
    this.name = charge.name;
    this.#charge = charge;
    this.#reserved = reserved;
    this.#cost = cost;
    // Units are settled only once, so a call that outlives its worker keeps its hold, which expires with the estimate.
    this.#unpaid = charge.kind === 'budget' ? currentJob()?.unpaid : undefined;
    this.#unpaid?.add(this);
    currentJob()?.noteAcquired(this);
  }

  report(amount: bigint): void {
    this.reported += amount;
    this.#hasReports = true;
  }

  /** Charges a call that returned. If `cost` fails, this charges the reservation and returns the error. */
  async payResult(value: unknown, ending: Ending = ALONE): Promise<ConfigError | undefined> {
    let amount = this.#hasReports || !this.call.started ? this.reported : this.#reserved;
    try {
      if (this.call.started && this.#cost !== undefined) {
        amount = max(KINDS[this.kind].parse(await this.#cost(value as never), 'cost'), this.reported);
      }
    } catch (cause) {
      await this.payUnknown(ending);
      if (cause instanceof ConfigError) return cause;
      return new ConfigError(`the cost function of ${this.kind} '${this.name}' threw ${describeError(cause)}`, {
        cause,
      });
    }
    await this.#pay(amount, ending);
    return undefined;
  }

  /** Like `payResult`, where the error cannot be thrown. */
  async payResultQuietly(value: unknown, ending: Ending = ALONE): Promise<void> {
    const error = await this.payResult(value, ending);
    if (error === undefined) return;
    const failure = `${this.kind} '${this.name}': failed to compute the cost, so the reservation was charged`;
    this.#charge.space.session.warn(`${failure}: ${error.message}`);
  }

  /**
   * Charges a call that ended with an error.
   *
   * Any abort error costs the reservation. A caller can cancel a request through a signal that the SDK never sees, and
   * the provider may still bill it.
   */
  payError(error: unknown, ending: Ending = ALONE): Promise<void> {
    if (this.call.result !== undefined) return this.payResultQuietly(this.call.result.value, ending);
    // If failures were refunded, a loop that retries them would have no rate limit.
    const keepsEstimate = this.kind === 'limit' && !this.#hasReports;
    return keepsEstimate || this.call.aborted || abortsWork(error)
      ? this.payUnknown(ending)
      : this.#pay(this.reported, ending);
  }

  /** Charges a call whose cost cannot be known. */
  payUnknown(ending: Ending = ALONE): Promise<void> {
    return this.#pay(max(this.call.started ? this.#reserved : 0n, this.reported), ending);
  }

  #pay(amount: bigint, ending: Ending): Promise<void> {
    this.#unpaid?.delete(this);
    return ending.defer((send) => this.#charge.settle(amount, send));
  }
}

/** Directs reports to the bills of one wrapper, and to those of the outer wrappers in its stack or of the other kind. */
export async function reportingTo<T>(bills: readonly Bill[], task: () => Promise<T>): Promise<T> {
  if (bills.length === 0) return task();
  const outer = (reporting.getStore() ?? []).filter(
    (bill) => bill.call === bills[0]?.call || bill.kind !== bills[0]?.kind,
  );
  try {
    return await reporting.run([...outer, ...bills], task);
  } finally {
    bills.forEach((bill) => (bill.ended = true));
  }
}

/**
 * Reports money that the current call has spent, so that it is charged even if the call then throws.
 *
 * Call it in a function under `budget`, or in the handler of a queue with a `budget`. Reports add up, and the call is
 * charged at least their sum.
 *
 * @param options.budget The budget to charge, if the function is under several. By default, all are charged.
 */
export function reportCost(amount: Amount, options: { budget?: string } = {}): void {
  report('budget', checkOptions(options, ['budget'], 'reportCost').budget, amount);
}

/**
 * Reports units that the current call has used, so that they count even if the call then throws.
 *
 * Call it in a function under a `limit` that has a `cost`. Reports add up, and the call is charged at least their sum.
 *
 * @param options.limit The limit to charge, if the function is under several. By default, all are charged.
 */
export function reportUnits(units: number, options: { limit?: string } = {}): void {
  report('limit', checkOptions(options, ['limit'], 'reportUnits').limit, units);
}

function report(kind: Account['kind'], name: string | undefined, amount: Amount): void {
  const { parse, reporter, where } = KINDS[kind];
  const exact = parse(amount, reporter);
  const bills = (reporting.getStore() ?? []).filter(
    (bill) => bill.kind === kind && !bill.ended && (name ?? bill.name) === bill.name,
  );
  if (bills.length === 0 && !isChecking()) {
    throw new ConfigError(
      `${reporter}: no call under ${name === undefined ? `a ${kind}` : `${kind} '${name}'`} is running here. ` +
        `Call it in a function ${where}, before that returns.`,
    );
  }
  bills.forEach((bill) => bill.report(exact));
}
