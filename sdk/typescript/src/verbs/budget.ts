/** The `budget` verb: reserves money before each call, and charges the call's cost afterwards. */

import { type Abortable, checkCallback, checkName, checkOptions } from '../arguments.js';
import { ConfigError } from '../errors.js';
import { type Amount, parseAmount } from '../money.js';
import { Bill } from '../operations/bills.js';
import { reserveForCall } from '../operations/budgets.js';
import type { AnyFunction } from '../operations/call.js';
import { declaredBudget, type OptionalBudget, withDeclared } from './declarations.js';
import type { Run } from './run.js';
import { checkFunction, perCall, type PerCall, wrap } from './wrapper.js';

export interface BudgetOptions<This = unknown, Args extends unknown[] = unknown[], R = unknown>
  extends OptionalBudget, Abortable {
  /** The amount to reserve for each call. Must be more than 0. */
  reserve: PerCall<Amount, This, Args>;
  /** Computes the actual cost from the result. By default, a call costs what it passed to `reportCost`, or `reserve`. */
  cost?: ((result: R) => Amount | PromiseLike<Amount>) | undefined;
}

export function parseReserve(reserve: Amount): bigint {
  const amount = parseAmount(reserve, 'reserve');
  if (amount === 0n) throw new ConfigError('reserve: must be more than 0; set it to the expected cost of one call');
  return amount;
}

export function budget(
  run: Run,
  name: string,
  fn: AnyFunction,
  options: BudgetOptions<never, never, never>,
): AnyFunction {
  checkName(name, 'budget');
  checkFunction(fn, 'budget');
  const { reserve, cost } = checkOptions(
    options,
    ['reserve', 'cost', 'limit', 'currency', 'scale', 'signal'],
    'budget',
  );
  if (typeof reserve !== 'function') parseReserve(reserve);
  checkCallback(cost, 'cost');
  const settings = declaredBudget(run.space, options);
  return wrap(run, fn, {
    signal: options.signal,
    prepare(call, receiver, args) {
      const amount = parseReserve(perCall(reserve, receiver, args));
      return async (signal) => {
        const { id: scopeId } = await run.join(signal);
        const space = run.space.pin();
        const charge = await withDeclared(space, 'budgets', name, settings, signal, (found) =>
          reserveForCall(space, found, scopeId, amount, signal),
        );
        const bill = new Bill(call, charge, amount, cost);
        return {
          bills: [bill],
          async end(value) {
            const costError = await bill.payResult(value);
            if (costError) throw costError;
            return value;
          },
          fail: (error) => bill.payError(error),
        };
      };
    },
  });
}
