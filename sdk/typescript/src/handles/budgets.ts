/**
 * A budget is a spending limit shared by all runs in a space. Workers reserve money before they spend it.
 *
 * Amounts are in major units, such as dollars, and are exact to 12 decimal places. A budget's `scale` defines the minor
 * unit of its limit and of the `*Minor` fields.
 */

import { type Abortable, checkOptions, type Moment, timestamp } from '../arguments.js';
import { ConfigError, NotFoundError } from '../errors.js';
import { type Amount, minorToDecimal, parseAmount } from '../money.js';
import { BUDGET_OPTIONS, type BudgetDeclaration, budgetFields, limitField } from '../operations/budget-fields.js';
import { amountField, type Budget, type Exact, reserve, withExact } from '../operations/budgets.js';
import { putByName, withBudget } from '../operations/lookup.js';
import { remove, update } from '../operations/resource-settings.js';
import type { Space } from '../session/space.js';
import type { Wire } from '../transport/routes.js';

export type { BudgetDeclaration };
export type BudgetSettings = Budget;
export type BudgetStatus = Wire<'BudgetView'> & Required<Pick<Wire<'BudgetView'>, 'reservations'>>;
export type ReservationState = Wire<'Reserved'>['state'];
export type Settled = Exact<Wire<'Settled'>>;
export type Voided = Exact<Wire<'Voided'>>;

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
  /** Charges the full amount, even above the limit or after expiry, and releases the rest. Needs feature level 2. */
  final?: boolean | undefined;
}

/** Creates, updates and deletes the budgets of a space. Available as `rs.budgets`. */
export class BudgetsAPI {
  readonly #space: Space;

  /** @internal */
  constructor(space: Space) {
    this.#space = space;
  }

  /** Creates a budget if it does not exist. Throws `ConflictError` if it exists with different settings. */
  async ensure(name: string, options: BudgetDeclaration): Promise<BudgetSettings> {
    const fields = budgetFields(this.#space, checkOptions(options, BUDGET_OPTIONS, 'budgets.ensure'));
    return putByName(this.#space, 'budgets', name, fields);
  }

  /** Changes the limit for all workers at once. Throws `ConflictError` if more than that is spent or reserved. */
  async update(name: string, options: Pick<BudgetDeclaration, 'limit'>): Promise<BudgetSettings> {
    const { limit } = checkOptions(options, ['limit'], 'budgets.update');
    const { id, scale } = await putByName(this.#space, 'budgets', name, {});
    const limitMinor = limitField(this.#space, limit, scale);
    return update(this.#space, 'budgets', name, { limitMinor }, id);
  }

  /** Deletes a budget and its record of spending. Throws `ConflictError` while it is reserved from or required. */
  delete(name: string): Promise<void> {
    return remove(this.#space, 'budgets', name);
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

  /** Returns the budget's current balance and reservations. */
  async status(): Promise<BudgetStatus> {
    const { reservations = [], ...status } = await withBudget(this.#space, this.name, undefined, ({ id: budgetId }) =>
      this.#space.call('GET /budgets/{budgetId}', { params: { budgetId } }),
    );
    const { scale } = status;
    return { ...withExact(status, scale), reservations: reservations.map((each) => withExact(each, scale)) };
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
    this.reserved = withExact(response, budget.scale).reserved;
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
    if (final) await space.requireLevel(2, 'settle({ final: true })');
    const fields = { reservationId: this.id, workKey, allowOverrun, final: final || undefined };
    const body = { ...fields, ...(await amountField(space, budget, amount)) };
    const response = await space.call('POST /budgets/{budgetId}/settle', { params: { budgetId: budget.id }, body });
    const settled = withExact(response, budget.scale);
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
    return withExact(voided, scale);
  }
}

function checkUsageKey(usageKey: unknown): string {
  if (typeof usageKey === 'string' && usageKey !== '') return usageKey;
  throw new ConfigError("usageKey: must be a string that identifies this usage, such as 'call-7'");
}
