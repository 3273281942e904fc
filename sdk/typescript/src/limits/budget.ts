/** The `budget` verb: reserves money before each call, and charges the call's cost afterwards. */

import { hasCode } from '../codes.js';
import {
  type Abortable,
  checkCallback,
  checkName,
  checkOptions,
  type Duration,
  show,
  timeoutMs,
} from '../config/arguments.js';
import { alreadyDeclared, checkAtServe, declare, withDeclared } from '../core/resources/declarations.js';
import type { Budget, Named } from '../core/resources/lookup.js';
import { type Amount, formatAmount, parseAmount } from '../core/runtime/money.js';
import type { Space } from '../core/session/space.js';
import type { AnyFunction } from '../core/work/call-tracking.js';
import { type Account, Bill } from '../core/work/charges.js';
import { noteRefusal } from '../core/work/context.js';
import { BudgetExceededError, ConfigError, type RunstateError } from '../errors.js';
import { checkBudgets } from '../runs/owners.js';
import type { Run } from '../runs/run.js';
import { noteDeclared } from '../runs/spending.js';
import { BUDGET_OPTIONS, declaredBudget, type OptionalBudget } from './budget-settings.js';
import type { CallHooks } from './calls/hooks.js';
import { billed, checkFunction, perCall, type PerCall, wrap } from './calls/wrapper.js';
import { type Hold, holdDeclared, type HoldRequest, holdStage } from './holds.js';
import { Charge, chargeable, expiryFields, release, reserveForCall } from './reservations.js';

export interface BudgetOptions<This = unknown, Args extends unknown[] = unknown[], R = unknown>
  extends OptionalBudget, Abortable {
  /** The amount to reserve for each call. Must be more than 0. */
  reserve: PerCall<Amount, This, Args>;
  /** Computes the actual cost from the result. By default, a call costs what it passed to `reportCost`, or `reserve`. */
  cost?: ((result: R) => Amount | PromiseLike<Amount>) | undefined;
  /** How long a call waits for money that other calls have only reserved. By default, it does not wait. */
  timeout?: Duration | undefined;
  /**
   * What happens to the reservation if this process dies during the call. By default, it is charged when the lease of the
   * call's job expires, or else after an hour. `'charge'` charges it within 30 seconds, and `'release'` charges nothing.
   */
  onExpiry?: 'release' | 'charge' | undefined;
}

export function parseReserve(reserve: Amount): bigint {
  const amount = parseAmount(reserve, 'reserve');
  if (amount === 0n) throw new ConfigError('reserve: must be more than 0; set it to the expected cost of one call');
  return amount;
}

/** Reserves money through a hold, which can wait for it and has a short lease. */
async function holdMoney(
  space: Space,
  need: Named<'budgets'> & { reserve: bigint },
  request: Omit<HoldRequest, 'label' | 'requirements'>,
): Promise<Account> {
  const { name, settings } = need;
  const label = `budget '${name}'`;
  const found = await declare(space, 'budgets', name, settings, request.signal);
  const hold = await holdDeclared(space, { budgets: [need] }, { ...request, label }).catch((error: unknown) => {
    if (!hasCode(error, 'CAPACITY_UNAVAILABLE')) throw error;
    const { message, status, requestId, details } = error as RunstateError;
    throw new BudgetExceededError(`${message}; to wait for the money, pass timeout`, { status, requestId, details });
  });
  return heldMoney(space, found, hold);
}

function heldMoney(space: Space, found: Budget, hold: Hold): Account {
  const { name } = found;
  // A worker that shuts down charges its running calls. If one then ends with a higher total, the difference is added.
  const extra = new Charge(space, found, hold.request.scopeId, []);
  let settled: bigint | undefined;
  return {
    kind: 'budget',
    name,
    space,
    settle(total, send) {
      if (settled !== undefined) return extra.settle(total - settled, send);
      settled = chargeable(found, total);
      return settled === 0n
        ? hold.release(send)
        : hold.settle({ budgets: [{ name, amount: formatAmount(settled) }] }, send);
    },
  };
}

export function budget(
  home: Run,
  name: string,
  fn: AnyFunction,
  options: BudgetOptions<never, never, never>,
): AnyFunction {
  checkName(name, 'budget');
  checkFunction(fn, 'budget');
  const { reserve, cost, timeout, onExpiry } = checkOptions(
    options,
    ['reserve', 'cost', ...BUDGET_OPTIONS, 'timeout', 'onExpiry', 'signal'],
    'budget',
  );
  if (typeof reserve !== 'function') parseReserve(reserve);
  checkCallback(cost, 'cost');
  if (onExpiry !== undefined && onExpiry !== 'release' && onExpiry !== 'charge') {
    throw new ConfigError(`onExpiry: must be 'release' or 'charge', not ${show(onExpiry)}`);
  }
  const waitMs = timeout === undefined ? undefined : timeoutMs(timeout);
  const chargeOnExpiry = onExpiry !== 'release';
  const settings = declaredBudget(options);
  noteDeclared(name, settings);
  checkAtServe(home.space, 'budgets', name, settings);
  const usesHold = waitMs !== undefined || onExpiry === 'charge';
  return wrap(home, fn, {
    signal: options.signal,
    constant: typeof reserve !== 'function',
    prepare(run, call, receiver, args) {
      const amount = parseReserve(perCall(reserve, receiver, args));
      const bill = (account: Account): CallHooks => billed(new Bill(call, account, amount, cost));
      return {
        async begin(signal) {
          const { id: scopeId } = await run.join(signal);
          const space = run.space.pin();
          const request = { scopeId, chargeOnExpiry, timeoutMs: waitMs, signal };
          const reserveIn = (found: Budget): Promise<Charge> =>
            reserveForCall(space, found, scopeId, amount, signal, chargeOnExpiry);
          checkBudgets(home, `budget '${name}'`, [await declare(space, 'budgets', name, settings, signal)]);
          try {
            if (usesHold) return bill(await holdMoney(space, { name, settings, reserve: amount }, request));
            return bill(await withDeclared(space, 'budgets', name, settings, signal, reserveIn));
          } catch (error) {
            if (error instanceof BudgetExceededError) noteRefusal(error, { isCap: error.details.exhausted === true });
            throw error;
          }
        },
        async stage({ space, scopeId, signal }) {
          const found = alreadyDeclared(space, 'budgets', name, settings);
          if (found === undefined) return undefined;
          checkBudgets(home, `budget '${name}'`, [found]);
          if (usesHold) {
            const requirements = { budgets: [{ name, reserve: formatAmount(amount) }] };
            const request = {
              label: `budget '${name}'`,
              scopeId,
              requirements,
              chargeOnExpiry,
              timeoutMs: waitMs,
              signal,
            };
            return holdStage(space, request, (hold) => bill(heldMoney(space, found, hold)));
          }
          const expiry = await expiryFields(space, chargeOnExpiry, signal);
          return {
            request: { budget: { budgetId: found.id, amount: formatAmount(amount), ...expiry } },
            adopt: ({ budget }) => bill(new Charge(space, found, scopeId, [budget!.reservationId])),
            undo: ({ budget }) => release(space, found, budget!.reservationId),
          };
        },
      };
    },
  });
}
