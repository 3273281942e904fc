/**
 * A budget is a spending limit shared by all runs in a space. Workers reserve money before they spend it.
 *
 * Amounts are in major units, such as dollars, and are exact to 12 decimal places. A budget's `scale` defines the minor
 * unit of its limit and of the `*Minor` fields.
 *
 * A budget with `per: 'run'` or `by` is split: each key has a separate total. The key is a run's ID or the tag's value,
 * and the cluster finds it from the run that reserves.
 */

import {
  type Abortable,
  checkCount,
  checkName,
  checkOptions,
  type Moment,
  show,
  timestamp,
} from '../config/arguments.js';
import {
  type Budget,
  checkKey,
  isSplit,
  keyOption,
  type LimitKey,
  putByName,
  withBudget,
} from '../core/resources/lookup.js';
import { remove, update } from '../core/resources/resource-settings.js';
import { type Amount, formatAmount, minorToDecimal, parseAmount } from '../core/runtime/money.js';
import type { Space } from '../core/session/space.js';
import type { ResponseOf, Wire } from '../core/transport/routes.js';
import { ConfigError, NotFoundError } from '../errors.js';
import {
  BUDGET_OPTIONS,
  type BudgetChanges,
  type BudgetDeclaration,
  budgetFields,
  type BudgetPeriod,
  changedFields,
  limitField,
} from '../limits/budget-settings.js';
import { reserve } from '../limits/reservations.js';
import { readReport, type SpendingOptions, type SpendingReport, type SpendingRow } from '../runs/spending.js';

const KEYS_PAGE = 1000;
const BALANCE_FIELDS = ['available', 'availableMinor', 'spentMinor', 'reservedMinor'] as const;

export type { BudgetChanges, BudgetDeclaration, BudgetPeriod, SpendingOptions, SpendingReport, SpendingRow };
export type BudgetSettings = Budget;
/**
 * The settings and balance of a budget, or of one of its keys.
 *
 * A split budget as a whole has no balance: `limit` is that of each key, `spent` and `reserved` are the sums over all
 * keys, and `available`, `availableMinor`, `spentMinor` and `reservedMinor` are absent.
 */
export type BudgetStatus = Wire<'BudgetView'> & Required<Pick<Wire<'BudgetView'>, 'reservations'>>;
/** The balance of one key of a split budget. `name` is the tag's value, or the run's key or name. */
export type BudgetKey = ResponseOf<'POST /budgets/{budgetId}/key-limit'>;
export type ReservationState = Wire<'Reserved'>['state'];
export type Settled = Required<Wire<'Settled'>>;
export type Voided = Required<Wire<'Voided'>>;

export interface BudgetKeysOptions {
  /** `'spent'` lists the largest spending first, and can miss a key that is charged meanwhile. Defaults to `'key'`. */
  order?: 'key' | 'spent' | undefined;
  /** The most keys to return. Defaults to all. */
  limit?: number | undefined;
  /** Returns only the keys that are at their cap, in no particular order. */
  atCap?: boolean | undefined;
}

export interface ReserveOptions extends Abortable {
  amount: Amount;
  /** When the remainder is released automatically. By default, it lasts until it is settled or voided. */
  settleBy?: Moment | undefined;
}

export interface SettleOptions {
  amount: Amount;
  /** An idempotency key for this charge. Settling again with the same key charges nothing more. */
  usageKey: string;
  /** Whether to charge more than is reserved, up to the budget's limit. */
  allowOverrun?: boolean | undefined;
  /** Charges the full amount, even above the limit or after expiry, and releases the rest. */
  final?: boolean | undefined;
}

/** Creates, updates and deletes the budgets of a space, and reports their spending. Available as `rs.budgets`. */
export class BudgetsAPI {
  readonly #space: Space;

  /** @internal */
  constructor(space: Space) {
    this.#space = space;
  }

  /** Creates a budget if it does not exist. Throws `ConflictError` if it exists with different settings. */
  async ensure(name: string, options: BudgetDeclaration): Promise<BudgetSettings> {
    const fields = budgetFields(checkOptions(options, BUDGET_OPTIONS, 'budgets.ensure'));
    return putByName(this.#space, 'budgets', name, fields);
  }

  /**
   * Changes the settings for all workers at once. Spending is kept.
   *
   * @throws ConflictError The limit is below what is spent or reserved in a budget without keys.
   * @throws ValidationError The limit is below `warnAt`.
   */
  update(name: string, options: BudgetChanges & { key?: never }): Promise<BudgetSettings>;
  /** Gives one key of a split budget its own limit, which may be 0 or below its spending. */
  update(name: string, options: { key: LimitKey; limit: Amount }): Promise<BudgetKey>;
  async update(name: string, options: BudgetChanges & { key?: LimitKey }): Promise<BudgetSettings | BudgetKey> {
    const { limit, per, warnAt } = checkOptions(options, ['limit', 'per', 'warnAt', 'key'], 'budgets.update');
    const key = keyOption(options);
    if (key === undefined) {
      const found = await this.#find(name);
      return update(this.#space, 'budgets', name, changedFields(found, options), found);
    }
    if (limit === undefined || per !== undefined || warnAt !== undefined) {
      throw new ConfigError('budgets.update: key takes limit and nothing else, because all keys share per and warnAt');
    }
    return this.#setKeyLimit(name, key, limit);
  }

  /** Removes a key's own limit, so that the budget's applies again. Spending is kept. */
  async resetLimit(name: string, options: { key: LimitKey }): Promise<BudgetKey> {
    return this.#setKeyLimit(name, checkKey(checkOptions(options, ['key'], 'budgets.resetLimit').key), undefined);
  }

  /** Returns the keys of a split budget that have spent money, were refused, or have their own limit. */
  async keys(name: string, options: BudgetKeysOptions = {}): Promise<BudgetKey[]> {
    const { order = 'key', limit, atCap } = checkOptions(options, ['order', 'limit', 'atCap'], 'budgets.keys');
    if (order !== 'key' && order !== 'spent')
      throw new ConfigError(`order: must be 'key' or 'spent', not ${show(order)}`);
    const wanted = limit === undefined ? Infinity : checkCount(limit, 'limit');
    const params = { budgetId: checkSplit(await this.#find(name)).id };
    const rows = new Map<string, BudgetKey>(); // a key whose spending changes can appear on two pages
    for (let cursor: string | undefined; ;) {
      const query = { order, limit: Math.min(wanted - rows.size, KEYS_PAGE), cursor, atCap: atCap || undefined };
      const page = await this.#space.call('GET /budgets/{budgetId}/keys', { params, query });
      for (const row of page.keys) rows.set(row.key, row);
      if (page.nextCursor === null || rows.size >= wanted) return [...rows.values()];
      cursor = page.nextCursor;
    }
  }

  /**
   * Returns every row of a budget's spending, with the period that they cover and their total.
   *
   * @throws ConflictError The budget has no previous period.
   */
  async spending(name: string, options: SpendingOptions = {}): Promise<SpendingReport> {
    return readReport(this.#space, name, checkOptions(options, ['by', 'period', 'runId'], 'budgets.spending'));
  }

  /** Deletes a budget and its record of spending. Throws `ConflictError` while it is reserved from or required. */
  delete(name: string): Promise<void> {
    return remove(this.#space, 'budgets', name);
  }

  async #setKeyLimit(name: string, key: string, limit: Amount | undefined): Promise<BudgetKey> {
    const { id: budgetId, scale } = checkSplit(await this.#find(name), key);
    const body = { key, limitMinor: limit === undefined ? null : limitField(limit, scale) };
    return this.#space.call('POST /budgets/{budgetId}/key-limit', { params: { budgetId }, body });
  }

  #find(name: string): Promise<Budget> {
    return putByName(this.#space, 'budgets', checkName(name, 'budget'), {});
  }
}

/** One run's access to a budget. Returned by `run.budget(name)`. */
export class BudgetRef {
  readonly scopeId: string;
  readonly name: string;
  readonly #space: Space;

  /** @internal */
  constructor(space: Space, scopeId: string, name: string) {
    this.#space = space;
    this.scopeId = scopeId;
    this.name = name;
  }

  /** Reserves money before spending it. Throws `BudgetExceededError` if less is available. */
  async reserve(options: ReserveOptions): Promise<BudgetReservation> {
    const { signal } = checkOptions(options, ['amount', 'settleBy', 'signal'], 'reserve');
    const [amount, settleBy] = [parseAmount(options.amount, 'amount'), timestamp(options.settleBy, 'settleBy')];
    const space = this.#space.pin();
    return withBudget(space, this.name, signal, async (budget) => {
      const reserved = await reserve(space, budget, { scopeId: this.scopeId, amount, settleBy }, signal);
      return new BudgetReservation(space, budget, reserved);
    });
  }

  /** Looks up a reservation by ID, such as one from the `resources` of an admitted task. */
  async reservation(reservationId: string): Promise<BudgetReservation> {
    const status = await this.status();
    const found = status.reservations.find(({ id }) => id === reservationId);
    if (found === undefined) {
      throw new NotFoundError(`budget '${this.name}' lists no reservation ${reservationId}; check the budget's name`);
    }
    return new BudgetReservation(this.#space.pin(), status, { ...found, reservationId });
  }

  /** Returns the current balance and reservations of the budget, or of one `key`: a tag's value or a run's ID. */
  async status(options: { key?: LimitKey } = {}): Promise<BudgetStatus> {
    const key = keyOption(checkOptions(options, ['key'], 'status'));
    const { reservations = [], ...view } = await withBudget(this.#space, this.name, undefined, (budget) => {
      if (key !== undefined) checkSplit(budget, key);
      return this.#space.call('GET /budgets/{budgetId}', { params: { budgetId: budget.id }, query: { key } });
    });
    const status = { ...view, reservations };
    if (key === undefined && isSplit(view)) for (const field of BALANCE_FIELDS) Reflect.deleteProperty(status, field);
    return status;
  }
}

/** Money reserved from a budget. The properties reflect this handle's last request. */
export class BudgetReservation {
  readonly id: string;
  /** The exact amount that is still reserved, in major units. */
  reserved: string;
  reservedMinor: string;
  state: ReservationState;
  readonly #space: Space;
  readonly #budget: Budget;

  /** @internal */
  constructor(space: Space, budget: Budget, response: Wire<'Reserved'>) {
    this.#space = space;
    this.#budget = budget;
    this.id = response.reservationId;
    this.reserved = response.reserved!;
    this.reservedMinor = response.reservedMinor;
    this.state = response.state;
  }

  /**
   * Charges an amount to the reservation. Any remainder stays reserved, unless `final` is true.
   *
   * @throws ConflictError The reservation has ended or is too small, and the options do not allow that.
   */
  async settle(options: SettleOptions): Promise<Settled> {
    const { usageKey, allowOverrun, final } = checkOptions(
      options,
      ['amount', 'usageKey', 'allowOverrun', 'final'],
      'settle',
    );
    const [space, budget, amount] = [this.#space, this.#budget, parseAmount(options.amount, 'amount')];
    const workKey = checkUsageKey(usageKey);
    const fields = { reservationId: this.id, workKey, allowOverrun, final: final || undefined };
    const body = { ...fields, amount: formatAmount(amount) };
    const response = await space.call('POST /budgets/{budgetId}/settle', { params: { budgetId: budget.id }, body });
    const settled = response as Settled;
    [this.state, this.reserved, this.reservedMinor] = [settled.state, settled.remaining, settled.remainingMinor];
    return settled;
  }

  /** Releases the amount that is still reserved. Throws `ConflictError` if the reservation has already ended. */
  async void(options: { usageKey: string }): Promise<Voided> {
    const body = {
      reservationId: this.id,
      workKey: checkUsageKey(checkOptions(options, ['usageKey'], 'void').usageKey),
    };
    const { id: budgetId, scale } = this.#budget;
    const voided = await this.#space.call('POST /budgets/{budgetId}/void', { params: { budgetId }, body });
    [this.state, this.reserved, this.reservedMinor] = [voided.state, minorToDecimal(0n, scale), '0'];
    return voided as Voided;
  }
}

function checkSplit(budget: Budget, key?: string): Budget {
  const { name, perRun } = budget;
  if (!isSplit(budget))
    throw new ConfigError(`budget '${name}' has no keys, because it was created without per: 'run' or by`);
  if (perRun && key?.startsWith('scp_') === false) {
    throw new ConfigError(`key: the keys of budget '${name}' are run IDs, not ${show(key)}; pass the run's runId()`);
  }
  return budget;
}

function checkUsageKey(usageKey: unknown): string {
  if (typeof usageKey === 'string' && usageKey !== '') return usageKey;
  throw new ConfigError("usageKey: must be a string that identifies this usage, such as 'call-7'");
}
