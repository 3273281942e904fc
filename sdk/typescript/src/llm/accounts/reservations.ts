/** Explains why a call's reservation is refused, or makes it wait. */

import { getByName, putByName } from '../../core/resources/lookup.js';
import { now, startTimer } from '../../core/runtime/clock.js';
import { formatAmount, minorUnit, parseAmount } from '../../core/runtime/money.js';
import type { Space } from '../../core/session/space.js';
import { BudgetExceededError } from '../../errors.js';

const WAIT_MS = 1000; // a shorter wait needs no explanation
const LOOKUP_INTERVAL_MS = 60_000;

export interface Refused {
  reserved: bigint;
  /** The amount that `reserve: 'estimate'` would reserve. */
  likely: bigint;
  /** The result of `explainUnlimited`, if that is the cause of the amount. */
  unlimited: string | undefined;
}

/** Returns the cause of the large reservation of a request without an output limit, and the remedy. */
export function explainUnlimited(model: string, outputTokens: number, reserved: bigint): string {
  return (
    `A request for model '${model}' has no output limit, so it reserves ${formatAmount(reserved)} for up to ` +
    `${outputTokens} output tokens. Set an output limit in the request, such as max_tokens, or raise the budget.`
  );
}

/** Returns a budget's refusal with its remedies. It is `exhausted` if the reservation exceeds the whole limit. */
export async function explainRefusal(
  space: Space,
  error: BudgetExceededError,
  { reserved, likely, unlimited }: Refused,
): Promise<BudgetExceededError> {
  const remedies = unlimited === undefined ? [] : [unlimited];
  let { details } = error;
  if (!('key' in details) && (await exceedsLimit(space, String(details.name), reserved))) {
    details = { ...details, exhausted: true };
  }
  const available = String(details.available); // negative if the budget is overdrawn
  if (likely < reserved && /^[\d.]+$/.test(available) && likely <= parseAmount(available, 'available')) {
    remedies.push(
      `The meter reserves a call's worst-case price. To reserve its expected price of ${formatAmount(likely)} ` +
        "instead, pass reserve: 'estimate'.",
    );
  }
  const { code, status, requestId } = error;
  const message = remedies.length > 0 ? [error.message.replace(/\.?$/, '.'), ...remedies].join(' ') : error.message;
  return new BudgetExceededError(message, { code, status, requestId, details });
}

/** Reads the limit again, because a job must not fail for good over one that has been raised. */
async function exceedsLimit(space: Space, budget: string, amount: bigint): Promise<boolean> {
  const found = await putByName(space, 'budgets', budget, undefined).catch(() => undefined);
  return found !== undefined && amount > BigInt(found.limitMinor) * minorUnit(found.scale);
}

/**
 * Warns once if one meter's requests without an output limit wait for money.
 *
 * A request that waits does not learn what it waits for, so this reads the budgets, at most once a minute.
 */
export class WaitCheck {
  #dueAt = -Infinity;

  /** Calls `warn` with the name of a budget that has waiters, if `wait` takes long. */
  watch<T>(wait: Promise<T>, space: Space, budgets: readonly string[], warn: (budget: string) => void): Promise<T> {
    const cancel = startTimer(WAIT_MS, () => {
      if (now() < this.#dueAt) return;
      this.#dueAt = now() + LOOKUP_INTERVAL_MS;
      space.session.background.spawn(() => this.#check(space, budgets, warn));
    });
    return wait.finally(cancel);
  }

  async #check(space: Space, budgets: readonly string[], warn: (budget: string) => void): Promise<void> {
    for (const name of budgets) {
      const { id: budgetId } = await getByName(space, 'budgets', name);
      const { waiting } = await space.call('GET /budgets/{budgetId}', { params: { budgetId } });
      if (!waiting) continue;
      this.#dueAt = Infinity;
      return warn(name);
    }
  }
}
