/**
 * Reserves money from a budget, then charges or releases it.
 *
 * A reservation that is not settled expires after an hour, or with its job's lease, and is then charged or released.
 * Work that takes longer replaces that with its cost. A cost that has no reservation left is charged directly.
 *
 * A settled reservation is deleted after 15 minutes, and an expired one after a day. If a request
 * may have been applied and its reservation is gone within that day, it was therefore settled, and is not charged again.
 */

import { randomUUID } from 'node:crypto';
import { type Budget, getByName, uncache } from '../core/resources/lookup.js';
import { elapsedSince, type Instant, instant } from '../core/runtime/clock.js';
import { debug } from '../core/runtime/log.js';
import { formatAmount, minorUnit } from '../core/runtime/money.js';
import { createOrUndo, sendCharge, sendWithRetries } from '../core/session/background-retry.js';
import type { Space } from '../core/session/space.js';
import type { Wire } from '../core/transport/routes.js';
import type { Account } from '../core/work/charges.js';
import { sendAlone, type SendEnd } from '../core/work/endings.js';
import { callingJob } from '../core/work/job-context.js';
import { ConflictError, NotFoundError } from '../errors.js';

const SETTLE_MS = 3_600_000;
const KEPT_MS = 86_400_000; // an expired reservation is kept for this long
const MINOR_MAX = 2n ** 63n - 1n;

type Expiry = Pick<Wire<'BudgetStep'>, 'settleBy' | 'messageId' | 'onExpiry'>;

/** Returns the request fields that charge or release a call's reservation if this process dies. */
export async function expiryFields(space: Space, charge: boolean, signal: AbortSignal | undefined): Promise<Expiry> {
  const job = callingJob(space);
  const settleBy = await space.timestampAfter(SETTLE_MS, signal);
  return { settleBy, messageId: job?.delivery.message.id, onExpiry: charge ? 'CHARGE' : undefined };
}

/** Reserves money for work in a run. Throws `BudgetExceededError` if the budget does not cover the amount. */
export async function reserve(
  space: Space,
  budget: Budget,
  { amount, ...fields }: { scopeId: string; amount: bigint } & Expiry,
  signal?: AbortSignal,
): Promise<Wire<'Reserved'>> {
  const body = { ...fields, holder: space.identity.holder, amount: formatAmount(amount) };
  const undo = ({ reservationId }: Wire<'Reserved'>): Promise<void> => release(space, budget, reservationId);
  return createOrUndo(
    space,
    'POST /budgets/{budgetId}/reserve',
    { params: { budgetId: budget.id }, body },
    undo,
    signal,
  ).then((reply) => reply.body);
}

/** Reserves money for one call, and returns the charge that settles it. */
export async function reserveForCall(
  space: Space,
  budget: Budget,
  scopeId: string,
  amount: bigint,
  signal: AbortSignal | undefined,
  chargeOnExpiry = true,
): Promise<Charge> {
  const expiry = await expiryFields(space, chargeOnExpiry, signal);
  const { reservationId } = await reserve(space, budget, { scopeId, amount, ...expiry }, signal);
  return new Charge(space, budget, scopeId, [reservationId]);
}

/** Releases what remains of a reservation, unless it has already ended. Never throws. */
export function release(space: Space, budget: Budget, reservationId: string): Promise<void> {
  const failure = `budget '${budget.name}': failed to release reservation ${reservationId}`;
  return sendWithRetries(space, failure, () => voidReservation(space, budget, reservationId));
}

/** Returns the `transient` request field. An older reservation is kept, or a retry could come after `KEPT_MS`. */
export function transientField(reservedAt: Instant): true | undefined {
  return elapsedSince(reservedAt) < SETTLE_MS || undefined;
}

/** Returns whether the budget has the reservation. */
async function voidReservation(
  space: Space,
  budget: Budget,
  reservationId: string,
  send = sendAlone,
  transient?: true,
): Promise<boolean> {
  const body = { reservationId, workKey: `void:${reservationId}`, transient };
  try {
    await send(space, 'voidReservation', { params: { budgetId: budget.id }, body });
    return true;
  } catch (error) {
    if (!(error instanceof ConflictError || error instanceof NotFoundError)) throw error;
    debug('the reservation has already ended: %s', error.message);
    if (error.details.state === 'SETTLED') await refundExpiry(space, budget, reservationId, transient);
    return error instanceof ConflictError;
  }
}

/** Replaces the charge with nothing, if it was the reservation's expiry that settled it. */
async function refundExpiry(space: Space, budget: Budget, reservationId: string, transient?: true): Promise<void> {
  const body = { reservationId, workKey: `settle:${reservationId}`, transient, final: true, amount: '0' };
  try {
    await space.call('POST /budgets/{budgetId}/settle', { params: { budgetId: budget.id }, body });
  } catch (error) {
    if (!(error instanceof ConflictError || error instanceof NotFoundError)) throw error;
  }
}

/** Caps an amount at the most that a budget can record. */
export function chargeable({ scale }: Budget, amount: bigint): bigint {
  const most = MINOR_MAX * minorUnit(scale);
  return amount < most ? amount : most;
}

/** An amount to charge, and what its attempts share so that it is charged once. */
interface Payment {
  readonly amount: bigint;
  /** The reservations to try. */
  readonly held: readonly string[];
  /** Set from the first attempt at a direct charge on. */
  workKey?: string | undefined;
}

/** The charge of one call to one budget. */
export class Charge implements Account {
  readonly kind = 'budget';
  readonly #scopeId: string;
  readonly #reservationIds: string[];
  readonly #reservedAt: Instant;
  #charged = 0n;
  /** Whether the transport has retried a settlement that may have been applied. */
  #retriedInDoubt = false;

  /** At most one of `reservationIds`, which came with the call, belongs to this budget. */
  constructor(
    readonly space: Space,
    public budget: Budget,
    scopeId: string,
    reservationIds: readonly string[],
    reservedAt = instant(),
  ) {
    this.#reservedAt = reservedAt;
    this.#scopeId = scopeId;
    this.#reservationIds = [...reservationIds];
  }

  get name(): string {
    return this.budget.name;
  }

  /** Charges the call's cost and releases the rest. A later, higher total adds the difference. Never throws. */
  async settle(total: bigint, send: SendEnd = sendAlone): Promise<void> {
    const { space, budget } = this;
    const amount = chargeable(budget, total) - this.#charged;
    const held = this.#reservationIds.splice(0);
    if (amount <= 0n) {
      const failure = `budget '${budget.name}': failed to release reservation ${held.join(', ')}`;
      if (held.length > 0) await sendWithRetries(space, failure, () => this.#release(held, send));
      return;
    }
    this.#charged += amount;
    const failure = `budget '${budget.name}': failed to charge ${formatAmount(amount)} ${budget.currency}`;
    const payment = { amount, held };
    await sendCharge(space, failure, (inDoubt) => this.#pay(payment, inDoubt, send));
  }

  /** Replaces what the expiry of a hold has `charged` to one of its reservations. Call it under `sendCharge`. */
  async settleExpired(reservationId: string, total: bigint, charged: bigint, inDoubt: boolean): Promise<void> {
    try {
      await this.#charge(reservationId, total);
    } catch (error) {
      if (error instanceof ConflictError) return; // it was already settled
      if (!(error instanceof NotFoundError)) throw error;
      if (!(inDoubt && this.#wasSettled(total))) await this.settle(total - charged);
      else if (await this.#followName()) await this.settleExpired(reservationId, total, charged, inDoubt);
    }
  }

  async #release(held: string[], send = sendAlone): Promise<void> {
    const transient = transientField(this.#reservedAt);
    const found = await Promise.all(held.map((id) => voidReservation(this.space, this.budget, id, send, transient)));
    if (!found.includes(true) && (await this.#followName())) await this.#release(held);
  }

  /** Looks the budget up again, and returns whether a new one has replaced it. Throws `NotFoundError`. */
  async #followName(): Promise<boolean> {
    const { id, name } = this.budget;
    uncache(this.space, id);
    this.budget = await getByName(this.space, 'budgets', name);
    return this.budget.id !== id;
  }

  /** Returns whether an attempt in doubt must have settled a reservation that is gone. Warns if that is unknown. */
  #wasSettled(amount: bigint): boolean {
    if (elapsedSince(this.#reservedAt) < KEPT_MS) return true;
    this.space.session.warn(
      `budget '${this.name}': a cost of ${formatAmount(amount)} may be counted twice, because its reservation is gone ` +
        'and an earlier attempt got no response. Compare the spending with your bill.',
    );
    return false;
  }

  /** Makes one attempt to charge one of the reservations, or else the budget itself. */
  async #pay(payment: Payment, inDoubt: boolean, send = sendAlone): Promise<void> {
    const { space } = this;
    if (payment.workKey === undefined) {
      if (await this.#payHeld(payment, inDoubt, send)) return;
      payment.workKey = randomUUID();
    }
    const { amount, workKey } = payment;
    const body = { scopeId: this.#scopeId, holder: space.identity.holder, amount: formatAmount(amount), workKey };
    try {
      await space.call('POST /budgets/{budgetId}/charge', { params: { budgetId: this.budget.id }, body });
    } catch (error) {
      if (!(error instanceof NotFoundError && (await this.#followName()))) throw error;
      payment.workKey = undefined;
      await this.#pay(payment, false);
    }
  }

  /** Returns whether one of the reservations has been charged, now or by an attempt whose response was lost. */
  async #payHeld(payment: Payment, inDoubt: boolean, send = sendAlone): Promise<boolean> {
    const transient = transientField(this.#reservedAt);
    let ended = false;
    for (const reservationId of payment.held) {
      try {
        await this.#charge(reservationId, payment.amount, send, transient);
        return true;
      } catch (error) {
        if (error instanceof ConflictError && ['RELEASED', 'VOIDED'].includes(error.details.state as string))
          ended = true;
        else if (!(error instanceof NotFoundError)) throw error;
      }
    }
    const maybeSettled = payment.held.length > 0 && !ended && (inDoubt || this.#retriedInDoubt);
    if (!(maybeSettled && this.#wasSettled(payment.amount))) return false;
    return !(await this.#followName()) || this.#payHeld(payment, inDoubt);
  }

  async #charge(reservationId: string, amount: bigint, send = sendAlone, transient?: true): Promise<void> {
    const { space, budget } = this;
    const workKey = `settle:${reservationId}`;
    const body = { reservationId, workKey, transient, final: true, amount: formatAmount(amount) };
    const onDoubt = (): void => void (this.#retriedInDoubt = true);
    const settled = await send(space, 'settleReservation', { params: { budgetId: budget.id }, body, onDoubt });
    if (settled.unchargedMinor !== '0') {
      const loss = `${settled.uncharged} of a cost of ${formatAmount(amount)} was not charged.`;
      space.session.warn(`budget '${budget.name}' has reached the largest total that it can store: ${loss}`);
    }
  }
}
