/** Settles the hold of one call with its outcome. */

import { clamp } from '../../core/runtime/clock.js';
import { describeError } from '../../core/runtime/log.js';
import { formatAmount } from '../../core/runtime/money.js';
import type { Fields } from '../../durable/history/store.js';
import type { Hold, Settlement } from '../../limits/holds.js';
import type { Estimator, TokenEstimate } from '../estimates.js';
import { type Price, type Quote, remedyFor } from '../prices.js';
import {
  type Billed,
  countedInput,
  type Demand,
  type Outcome,
  type PartialUsage,
  type RateLimited,
  REJECTED,
  totalCounts,
} from '../usage.js';
import { type Quota, type Resources, unitsOf } from './limits.js';
import { lengthOf } from './pauses.js';

const COOLDOWN_SECONDS = { min: 1, max: 3600 };

/** What a call was admitted with. */
export interface Terms {
  demand: Demand;
  resources: Resources;
  /** The tokens that the call was expected to count against the quotas. */
  expected: TokenEstimate;
  /** Undefined for a call without a budget. */
  quote: Quote | undefined;
  reserved: Price;
  estimator: Estimator;
  refund: boolean;
  /** Whether a stream that ends early is charged an estimate. */
  estimateStopped: boolean;
  warnOnce: (message: string, key: string) => void;
}

/** The terms that turn usage into amounts. */
export interface BillingTerms extends Pick<Terms, 'demand' | 'quote' | 'estimator' | 'refund' | 'warnOnce'> {
  resources: { quotas: Pick<Quota, 'name' | 'option'>[]; budgets: { name: string }[] };
  reserved?: Price;
}

/**
 * The hold of one call.
 *
 * That of a background response without usage is not settled. It expires, which charges the reservation in a way that
 * a retrieval can replace.
 */
export class Ticket {
  /** Whether the provider finishes the call whatever its caller does. */
  background = false;
  /** Whether a durable job is about to record the whole response. The settlement then waits for `sendPostponed`. */
  awaitsRecord = false;
  readonly #hold: Hold;
  readonly #terms: Terms;
  /** The units that the hold took from each quota, at most its limit. */
  readonly #taken: number[];
  #pauseUntil = 0;
  #settled: Settlement | undefined;
  #settling: Promise<void> | undefined;
  #isLabelled = false;

  constructor(hold: Hold, terms: Terms) {
    this.#hold = hold;
    this.#terms = terms;
    this.#taken = hold.request.requirements.quotas!.map(({ units }) => units!);
  }

  /** Notes that a limit of the provider is used up for this long. The settlement pauses the quotas for the rest of it. */
  pauseFor(seconds: number): void {
    this.#pauseUntil = performance.now() + 1000 * seconds;
  }

  /**
   * Charges the call. Only the first outcome counts. An outage is not thrown, because the provider has done the work.
   *
   * @param partial Gives the estimate for an outcome without usage.
   */
  settle(outcome: Outcome, partial?: PartialUsage): Promise<void> {
    return (this.#settling ??=
      outcome.kind === 'unknown' && this.#isLabelled
        ? this.#hold.letExpire()
        : this.#end(outcome, this.#stoppedAt(partial), this.awaitsRecord));
  }

  /** See `Hold.sendPostponed`. */
  sendPostponed(): Promise<void> {
    return this.#hold.sendPostponed();
  }

  get demand(): Demand {
    return this.#terms.demand;
  }

  /** Lets any process settle the hold, if it has money. See `Hold.label`. */
  async label(label: string, note: string): Promise<void> {
    if (this.#terms.quote === undefined) return;
    this.#isLabelled = true;
    await this.#hold.label(label, note);
  }

  /** The model and, after the settlement, the tokens and the cost, as fields of a history's record. */
  get summary(): Omit<Fields, 'kind'> {
    const { demand, quote, reserved } = this.#terms;
    const settled = this.#settled;
    const { inputTokens, outputTokens, estimated, budgets } = settled ?? {};
    const cost = settled && quote && (budgets?.[0]?.amount ?? formatAmount(reserved.amount));
    return { name: demand.model, inputTokens, outputTokens, estimated, cost };
  }

  /** Logs a warning, unless the meter has already logged it. */
  warnOnce(message: string): void {
    this.#terms.warnOnce(message, message);
  }

  /** Warns that the provider has ended its response without usage. */
  warnOfMissingUsage(partial: PartialUsage | undefined): void {
    if (this.#isLabelled) return;
    const charge = this.#stoppedAt(partial) ? 'an estimate' : 'their reservation';
    this.warnOnce(
      `a response of model '${this.#terms.demand.model}' reported no usage; such calls are charged ${charge}`,
    );
  }

  /** Returns the partial usage from which to estimate the charge, or `undefined` if the reservation is charged. */
  #stoppedAt(partial: PartialUsage | undefined): PartialUsage | undefined {
    return this.#terms.estimateStopped && !this.background ? partial : undefined;
  }

  #end(outcome: Outcome, partial: PartialUsage | undefined, postpone: boolean): Promise<void> {
    if (outcome.kind === 'not-sent') return this.#hold.release();
    if (outcome.kind === 'rate-limited') return this.#hold.settle((this.#settled = this.#rateLimited(outcome)));
    this.#settled = this.#used(outcome, partial);
    const used = this.#withPause(this.#settled, this.#pauseUntil - performance.now());
    return postpone ? Promise.resolve(this.#hold.settleSoon(used)) : this.#hold.settle(used);
  }

  /** Keeps the units taken if the provider may have fewer left than the quotas say. A refund would keep it so. */
  #rateLimited({ cooldownSeconds, inputLimit, tokensLeft = new Map() }: RateLimited): Settlement {
    const { resources, expected } = this.#terms;
    const refunded = billed(this.#terms, this.#taken, REJECTED);
    const exceeds = (tokens: TokenEstimate): boolean =>
      resources.quotas.some((quota, index) => unitsOf(quota, tokens) > this.#taken[index]!);
    const oversized =
      inputLimit === undefined ? exceeds({ ...expected, outputTokens: 0 }) : expected.inputTokens > inputLimit;
    // No pause makes room for it, and the rejection says nothing about other calls.
    if (oversized) return refunded;
    const covered =
      tokensLeft.size > 0 && [...tokensLeft].every(([option, left]) => left >= unitsOf({ option }, expected));
    const used = covered || exceeds(expected) ? refunded : { budgets: charge(this.#terms, 0n) };
    return this.#withPause(used, 1000 * clamp(cooldownSeconds, COOLDOWN_SECONDS.min, COOLDOWN_SECONDS.max));
  }

  #used(outcome: Outcome, partial: PartialUsage | undefined): Settlement {
    const { demand, estimator } = this.#terms;
    try {
      if (outcome.kind === 'billed') return billed(this.#terms, this.#taken, outcome);
      if (partial)
        return billed(this.#terms, this.#taken, { kind: 'billed', usage: estimator.stopped(demand, partial) }, true);
    } catch (error) {
      // genai-prices rejects counts that contradict each other.
      this.#terms.warnOnce(`failed to price a call, so its reservation is charged: ${describeError(error)}`, 'price');
    }
    return basis(this.#terms, this.#terms.reserved, true);
  }

  #withPause(used: Settlement, pauseMs: number): Settlement {
    const cooldownMs = Math.ceil(pauseMs);
    if (cooldownMs <= 0) return used;
    const quotas = this.#terms.resources.quotas.map(({ name, pauses }, index) => ({
      name,
      units: used.quotas?.[index]!.units ?? this.#taken[index]!,
      cooldownMs: pauses.includes(lengthOf(cooldownMs)) ? cooldownMs : undefined,
    }));
    return { ...used, quotas };
  }
}

/** Returns the settlement of reported usage. `taken` has the units that the hold took from each quota. */
export function billed(
  terms: BillingTerms,
  taken: readonly number[],
  { usage, cost }: Billed,
  estimated = false,
): Settlement {
  const { demand, resources, quote, estimator, refund, warnOnce } = terms;
  const counts = totalCounts(usage);
  const { input_tokens: inputTokens, output_tokens: outputTokens } = counts;
  const ran = inputTokens + outputTokens > 0 || 'audio_seconds' in counts || 'input_characters' in counts;
  if (ran && !estimated) estimator.record(demand, counts, usage.reference);
  const priced = ran && quote ? quote.priceOf(usage, cost) : { amount: cost ?? 0n, unpriced: [] };
  if (ran && demand.ceiling && terms.reserved?.amount && !priced.amount) {
    const names = Object.entries(counts).flatMap(([name, count]) => (count ? [name] : []));
    throw new Error(`model '${demand.model}' has no price for its ${names.join(' and ')}`);
  }
  for (const name of priced.unpriced) {
    const model = demand.model || (usage.model ?? 'unknown');
    const message = `'${name}' in a call of model '${model}' has no known price; such charges are estimates`;
    const remedy = remedyFor(name, model);
    warnOnce(remedy ? `${message}. ${remedy}.` : message, `unpriced ${name}`);
  }
  const counted = { inputTokens: countedInput(demand, counts), outputTokens };
  return {
    quotas: resources.quotas.map((quota, index) => ({
      name: quota.name,
      units: Math.max(ran && !refund ? taken[index]! : 0, unitsOf(quota, counted)),
    })),
    budgets: charge(terms, priced.amount),
    ...basis(terms, priced, estimated || priced.unpriced.length > 0),
    inputTokens,
    outputTokens,
  };
}

function charge(terms: BillingTerms, amount: bigint): Settlement['budgets'] {
  return terms.resources.budgets.map(({ name }) => ({ name, amount: formatAmount(amount) }));
}

/** Returns the fields that tell the spending report how a charge was computed. */
function basis(terms: BillingTerms, { priceList }: Price, estimated: boolean): Settlement {
  return terms.quote ? { estimated: estimated || undefined, priceList } : {};
}
