/** Decides what each call needs, and acquires it in one hold. */

import { getByName, putByName } from '../../core/resources/lookup.js';
import { refuseInCheck } from '../../core/runtime/call-state.js';
import { now, startTimer } from '../../core/runtime/clock.js';
import { formatAmount, minorUnit, parseAmount } from '../../core/runtime/money.js';
import type { Space } from '../../core/session/space.js';
import { noteRefusal } from '../../core/work/context.js';
import { currentJob } from '../../core/work/job-context.js';
import { idleMeters } from '../../durable/attempt.js';
import { HANDLER } from '../../durable/history/rules.js';
import { routines } from '../../durable/state/routines.js';
import { BudgetExceededError, NotFoundError } from '../../errors.js';
import { type Hold, holdDeclared } from '../../limits/holds.js';
import { checkBudgets } from '../../runs/owners.js';
import { currentRun, type Run } from '../../runs/run.js';
import { Estimator, type TokenEstimate } from '../estimates.js';
import { undated } from '../models.js';
import type { Price, Prices } from '../prices.js';
import { finalRefusal } from '../refusals.js';
import type { Demand } from '../usage.js';
import { forgetStored, type Limits, unitsOf } from './limits.js';
import { type BillingTerms, Ticket } from './settlements.js';

const MODEL_CHARACTERS = 256;
const FIRST_LOOKUP_INTERVAL_MS = 60_000; // for a budget that the meter omits
const FREE: Price = { amount: 0n, unpriced: [] };
const WAIT_MS = 1000; // a shorter wait needs no explanation
const LOOKUP_INTERVAL_MS = 60_000; // of `WaitCheck`

export interface Admission {
  /** Replaces the expected tokens. */
  tokens?: TokenEstimate | undefined;
  /** Whether a call that names no model is sent even if some model has limits of its own. */
  mayBypassLimits?: boolean;
  timeoutMs: number;
  signal: AbortSignal | undefined;
}

export interface Policy {
  refund: boolean;
  reserve: 'strict' | 'estimate';
  estimateStopped: boolean;
}

/** The state that all calls of one meter share. */
export class Accountant {
  readonly #run: Run;
  readonly #limits: Limits;
  readonly #prices: Prices;
  readonly #policy: Policy;
  readonly #estimators = new Map<string, Estimator>();
  readonly #waits = new WaitCheck();
  #lookup = { dueAt: -Infinity, intervalMs: FIRST_LOOKUP_INTERVAL_MS };

  constructor(
    readonly label: string,
    run: Run,
    limits: Limits,
    prices: Prices,
    policy: Policy,
  ) {
    this.#run = run;
    this.#limits = limits;
    this.#prices = prices;
    this.#policy = policy;
  }

  /** Logs a warning, unless this meter has logged one with the same key. */
  warnOnce(message: string, key = message): void {
    this.#run.space.session.warnOnce(`${this.label}: ${message}`, `${this.label}: ${key}`);
  }

  get space(): Space {
    return this.#run.space;
  }

  /** Returns what prices a call that any process has admitted. */
  async pricing(demand: Demand): Promise<Omit<BillingTerms, 'demand' | 'resources'>> {
    return {
      quote: await this.#prices.quote(demand),
      estimator: this.#estimators.getOrInsertComputed(demand.model, () => new Estimator()),
      refund: this.#policy.refund,
      warnOnce: this.warnOnce.bind(this),
    };
  }

  /** Refuses a call that would evade the limits of its model because it names none, or else warns of it. */
  #checkNamed({ model }: Demand, mayBypassLimits = false): void {
    if (model || !this.#limits.hasModelLimits) return;
    const message =
      'a request that names no model, such as a stored prompt, bypasses the option models; add `model` to it';
    this.warnOnce(message); // a client may hide the error
    if (!mayBypassLimits) throw finalRefusal(`${this.label}: ${message}`);
  }

  /**
   * Warns if a durable job makes a call that its history cannot record, unless a step's result covers it.
   *
   * @param alternative Says how to record it.
   */
  warnIfUnrecorded(what: string, alternative = ''): void {
    refuseInCheck(`uses ${what}`);
    const message =
      `a durable job does not record ${what}, so each restart repeats it; move it into a step that has no further ` +
      `step or wait after it${alternative && ', or '}${alternative}`;
    routines.getStore()?.warnIfReplayed(what, () => this.warnOnce(message));
  }

  /** Like `warnIfUnrecorded`, for a paid call. Outside a step, it throws `ConfigError` and fails the job. */
  requireStep(what: string, alternative = ''): void {
    refuseInCheck(`uses ${what}`);
    const routine = routines.getStore();
    if (routine?.number === HANDLER && !routine.execution.store.origin.hasBareMeterCalls) {
      throw finalRefusal(
        `${this.label}: a durable job does not record ${what}, so each replay would pay again. Move it into a step that ` +
          `returns the response${alternative && ', or '}${alternative}.`,
      );
    }
    this.warnIfUnrecorded(what, alternative);
  }

  /** Returns whether any call is charged money. This may ask the cluster. */
  async hasBudget(signal?: AbortSignal): Promise<boolean> {
    if (!this.#limits.declaresBudget) await this.#limits.refresh(this.#run.space, signal);
    return this.hadBudget;
  }

  /** Like `hasBudget`, as of the meter's last request. */
  get hadBudget(): boolean {
    return this.#limits.hasAnyBudget;
  }

  /** Returns the tools and options of a request that would make its charge an estimate. */
  async unpriced(demand: Demand): Promise<string[]> {
    return this.#limits.hasBudget(demand.model) ? (await this.#prices.quote(demand)).unpriced() : [];
  }

  /** Waits until the call may start. */
  async admit(demand: Demand, admission: Admission): Promise<Ticket> {
    try {
      return await this.#admit(demand, admission);
    } catch (error) {
      if (!(error instanceof NotFoundError) || !this.#limits.hasOmitted) throw error;
      forgetStored(this.#run.space);
      return this.#admit(demand, admission);
    }
  }

  async #admit(demand: Demand, { tokens, mayBypassLimits, timeoutMs, signal }: Admission): Promise<Ticket> {
    idleMeters.clear();
    currentJob()?.throwIfEnded();
    const run = currentRun(this.#run);
    const { label } = this;
    const { refund, estimateStopped } = this.#policy;
    const needsPrice = this.#limits.declaresBudget && this.#limits.hasBudget(demand.model);
    const known = needsPrice ? await this.#prices.quote(demand) : undefined; // a missing one fails before any request
    await this.#limits.refresh(run.space, signal);
    this.#checkNamed(demand, mayBypassLimits);
    const limits = this.#limits.of(demand.model);
    const quote = limits.budgets.length > 0 ? (known ?? (await this.#prices.quote(demand))) : undefined;
    const estimator = this.#estimators.getOrInsertComputed(demand.model, () => new Estimator());
    const expected = tokens ?? estimator.expected(demand, refund);
    const price = (from: Estimator, reserve = this.#policy.reserve): Price => {
      if (quote === undefined) return FREE;
      if (demand.ceiling) return quote.priceOf({ counts: demand.ceiling });
      const prices = [quote.bound(from.worstInput(demand))];
      if (reserve === 'estimate') {
        const typical = from.typical(demand);
        const { input_tokens: inputTokens, output_tokens: outputTokens, cache_read_tokens: cached } = typical.counts;
        prices.push(quote.worst(tokens ?? { inputTokens, outputTokens }));
        if (cached && tokens === undefined) prices.push(quote.priceOf(typical));
      }
      return cheapest(prices);
    };
    return run.monitor(async () => {
      const { id: scopeId } = await run.join(signal);
      const space = run.space.pin();
      const resources = await this.#limits.resolve(space, demand, signal, limits);
      if (quote === undefined) this.#warnIfBudgetIsBypassed(space, demand.model);
      checkBudgets(this.#run, label, resources.budgets);
      const quotas = resources.quotas.map((quota) => ({ ...quota, units: unitsOf(quota, expected) }));
      const model = [...demand.model].slice(0, MODEL_CHARACTERS).join('') || undefined;
      const acquire = async (reserved: Price, isFirst: boolean): Promise<Ticket> => {
        const budgets = resources.budgets.map((budget) => ({ ...budget, reserve: reserved.amount }));
        const tentative = (isFirst && quote !== undefined) || undefined;
        const options = { label, scopeId, model, chargeOnExpiry: true, tentative, timeoutMs, signal };
        const unlimited =
          quote && demand.outputLimit === undefined && this.#policy.reserve === 'strict'
            ? explainUnlimited(demand.model, quote.outputBound(), reserved.amount)
            : undefined;
        try {
          const holding = holdDeclared(space, { quotas, pools: resources.pools, budgets }, options);
          const hold = await (unlimited ? this.#explainWait(holding, space, budgets, unlimited) : holding);
          await confirmAttempt(hold, signal);
          const warnOnce = this.warnOnce.bind(this);
          return new Ticket(hold, {
            demand,
            resources,
            expected,
            quote,
            reserved,
            estimator,
            refund,
            estimateStopped,
            warnOnce,
          });
        } catch (error) {
          if (!(error instanceof BudgetExceededError)) throw error;
          // Refused calls teach nothing, so one long output could otherwise lock every key out for good.
          // Only this second request counts as the key's refusal.
          if ('key' in error.details && isFirst) return acquire(cheapest([reserved, price(new Estimator())]), false);
          const likely = price(estimator, 'estimate').amount;
          const refusal = await explainRefusal(space, error, { reserved: reserved.amount, likely, unlimited });
          noteRefusal(refusal, { isCap: true });
          throw refusal;
        }
      };
      return acquire(price(estimator), true);
    });
  }

  #explainWait(holding: Promise<Hold>, space: Space, budgets: { name: string }[], cause: string): Promise<Hold> {
    const names = budgets.map(({ name }) => name);
    return this.#waits.watch(holding, space, names, (budget) =>
      this.warnOnce(`calls wait because others have reserved budget '${budget}'. ${cause}`, 'waits'),
    );
  }

  /** Looks for a budget that the meter omits. The lookups become rarer, but another meter may start at any time. */
  #warnIfBudgetIsBypassed(space: Space, model: string): void {
    const { dueAt, intervalMs } = this.#lookup;
    if (this.#limits.omitsOnPurpose || now() < dueAt) return;
    this.#lookup = { dueAt: now() + intervalMs, intervalMs: 2 * intervalMs };
    space.session.background.spawn(async () => {
      const budget = await findBudget(space, model);
      if (budget === undefined) return;
      this.#lookup.dueAt = Infinity;
      this.warnOnce(
        `its calls are neither limited by budget '${budget}' nor charged to it. Name it in budgets, as the other ` +
          'meters do. If this one should charge nothing, pass budgets: {}.',
      );
    });
  }
}

/** Releases the hold and throws if the calling attempt has ended. The cluster grants a hold without the job's token. */
async function confirmAttempt(hold: Hold, signal: AbortSignal | undefined): Promise<void> {
  try {
    await currentJob()?.confirm(signal);
  } catch (error) {
    await hold.release();
    throw error;
  }
}

/** Returns a budget that other meters charge for the model. */
async function findBudget(space: Space, unchargedModel: string): Promise<string | undefined> {
  const { spending } = await space.call('GET /spending', { query: { by: 'model' } });
  return spending.find((row) => row.kind === 'MODEL' && undated(row.name ?? '') === undated(unchargedModel))?.budget;
}

function cheapest(prices: readonly Price[]): Price {
  return prices.reduce((least, priced) => (priced.amount < least.amount ? priced : least));
}

// ------------------------------------------------------------------ explanations

/** Returns the cause of the large reservation of a request without an output limit, and the remedy. */
function explainUnlimited(model: string, outputTokens: number, reserved: bigint): string {
  return (
    `A request for model '${model}' has no output limit, so it reserves ${formatAmount(reserved)} for up to ` +
    `${outputTokens} output tokens. Set an output limit in the request, such as max_tokens, or raise the budget.`
  );
}

interface Refused {
  reserved: bigint;
  /** The amount that `reserve: 'estimate'` would reserve. */
  likely: bigint;
  /** The result of `explainUnlimited`, if that is the cause of the amount. */
  unlimited: string | undefined;
}

/** Returns a budget's refusal with its remedies. It is `exhausted` if the reservation exceeds the whole limit. */
async function explainRefusal(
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
class WaitCheck {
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
