/** Acquires a hold for each call, and settles it once with the call's outcome. */

import { BudgetExceededError } from '../errors.js';
import { formatAmount, parseAmount } from '../money.js';
import type { Settlement } from '../operations/holds.js';
import { clamp } from '../runtime/clock.js';
import { describeError } from '../runtime/log.js';
import { currentRun } from '../verbs/current-run.js';
import { holdDeclared } from '../verbs/holds.js';
import type { Run } from '../verbs/run.js';
import { Estimator, type TokenEstimate } from './estimates.js';
import type { Limits, Quota } from './limits.js';
import type { Priced, Prices } from './prices.js';
import type { Demand, Outcome, Usage } from './usage.js';

const COOLDOWN_SECONDS = { min: 1, max: 3600 };
const MODEL_CHARACTERS = 256;

/** Charges a call. Only the first outcome counts. An outage is not thrown, because the provider has done the work. */
export type Settle = (outcome: Outcome) => Promise<void>;

export interface Admission {
  /** Replaces the estimate for the quotas. */
  tokens?: TokenEstimate | undefined;
  timeoutMs: number;
  signal: AbortSignal | undefined;
}

export interface Policy {
  refund: boolean;
  reserve: 'strict' | 'estimate';
}

/** The state that all calls of one meter share. */
export class Accountant {
  readonly #run: Run;
  readonly #limits: Limits;
  readonly #prices: Prices;
  readonly #policy: Policy;
  readonly #estimators = new Map<string, Estimator>();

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

  warnOnce(message: string): void {
    this.#run.space.session.warnOnce(`${this.label}: ${message}`);
  }

  /** Waits until the call may start. */
  async admit(demand: Demand, { tokens, timeoutMs, signal }: Admission): Promise<Settle> {
    const [run, { label }] = [currentRun(this.#run), this];
    const { refund } = this.#policy;
    const quote = this.#limits.hasBudget(demand.model) ? await this.#prices.quote(demand) : undefined;
    const estimator = this.#estimators.get(demand.model) ?? new Estimator();
    this.#estimators.set(demand.model, estimator);
    const expected = tokens ?? estimator.expected(demand, refund);
    const strict = quote?.worst(estimator.worst(demand)) ?? 0n;
    const likely = quote?.worst(tokens ?? estimator.expected(demand, true)) ?? 0n;
    const reserve = this.#policy.reserve === 'estimate' && likely < strict ? likely : strict;
    const { hold, quotas, budgets, level } = await run.monitor(async () => {
      const { id: scopeId } = await run.join(signal);
      const space = run.space.pin();
      const { quotas, pools, budgets } = await this.#limits.resolve(space, demand.model, label, signal);
      const needs = {
        quotas: quotas.map((quota) => ({ ...quota, units: unitsOf(quota, expected) })),
        pools,
        budgets: budgets.map((budget) => ({ ...budget, reserve })),
      };
      const model = [...demand.model].slice(0, MODEL_CHARACTERS).join('') || undefined;
      const level = await space.featureLevel(signal);
      const request = { label, scopeId, model, chargeOnExpiry: true, timeoutMs, signal };
      try {
        return { hold: await holdDeclared(space, needs, request), quotas, budgets, level };
      } catch (error) {
        throw withRemedy(error, likely, reserve);
      }
    });

    const taken = quotas.map((quota, index) => ({ quota, units: hold.request.requirements.quotas![index]!.units! }));
    const charge = (cost: bigint): Settlement['budgets'] =>
      budgets.map(({ name }) => ({ name, amount: formatAmount(cost) }));
    const basis = ({ estimated, priceList }: Priced): Settlement =>
      quote && level >= 3 ? { estimated: estimated || undefined, priceList } : {};

    // The units stay taken: the provider has fewer left than the quotas say, and a refund would keep it so.
    const afterRateLimit = (seconds: number): Settlement => {
      const cooldownMs = Math.ceil(1000 * clamp(seconds, COOLDOWN_SECONDS.min, COOLDOWN_SECONDS.max));
      const paused = taken.filter(({ quota }) => quota.pauses);
      return {
        quotas: paused.map(({ quota, units }) => ({ name: quota.name, units, cooldownMs })),
        budgets: charge(0n),
      };
    };

    const afterUsage = (usage: Usage, cost: bigint | undefined): Settlement => {
      const { input_tokens: inputTokens, output_tokens: outputTokens, cache_read_tokens: cached = 0 } = usage.counts;
      const ran = inputTokens + outputTokens > 0;
      if (ran) estimator.record(demand, usage.counts);
      // Anthropic does not count cache reads against its limits.
      const counted = { inputTokens: inputTokens - (demand.api === 'messages' ? cached : 0), outputTokens };
      const priced = cost === undefined && ran && quote ? quote.cost(usage) : { amount: cost ?? 0n };
      return {
        quotas: taken.map(({ quota, units }) => ({
          name: quota.name,

          units: Math.max(ran && !refund ? units : 0, unitsOf(quota, counted)),
        })),
        budgets: charge(priced.amount),
        ...basis(priced),
        inputTokens,
        outputTokens,
      };
    };

    const settle: Settle = (outcome) => {
      if (outcome.kind === 'not-sent') return hold.release();
      if (outcome.kind === 'rate-limited') return hold.settle(afterRateLimit(outcome.cooldownSeconds));
      try {
        if (outcome.kind === 'billed') return hold.settle(afterUsage(outcome.usage, outcome.cost));
      } catch (error) {
        // genai-prices rejects counts that contradict each other.
        const failure = `${label}: failed to price a call, so its reservation is charged`;
        run.space.session.warnOnce(`${failure}: ${describeError(error)}`, failure);
      }
      return hold.settle(basis({ amount: reserve, estimated: true, priceList: quote?.priceList }));
    };
    let settling: Promise<void> | undefined;
    return (outcome) => (settling ??= settle(outcome));
  }
}

/** Names `reserve: 'estimate'` as a remedy, if the budget that refused a call would have covered its expected price. */
function withRemedy(error: unknown, expected: bigint, reserve: bigint): unknown {
  if (!(error instanceof BudgetExceededError) || expected >= reserve) return error;
  const { message, code, status, requestId, details } = error;
  const available = String(details.available);
  if (!/^[\d.]+$/.test(available) || parseAmount(available, 'available') < expected) return error;
  const remedy =
    `The meter reserves a call's worst-case price. To reserve its expected price of ${formatAmount(expected)} ` +
    "instead, pass reserve: 'estimate'.";
  return new BudgetExceededError(`${message.replace(/\.$/, '')}. ${remedy}`, { code, status, requestId, details });
}

function unitsOf({ option }: Quota, { inputTokens, outputTokens }: TokenEstimate): number {
  return { rpm: 1, tpm: inputTokens + outputTokens, inputTpm: inputTokens, outputTpm: outputTokens }[option];
}
