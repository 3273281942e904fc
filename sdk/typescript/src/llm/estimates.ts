/** Predicts the tokens of a call from its request, its model's recent calls and the response that it continues. */

import { hash } from 'node:crypto';
import { sum } from './formats/fields.js';
import { largestImage } from './models.js';
import { countedInput, type Counts, type Demand, type PartialUsage, type Usage } from './usage.js';

const HISTORY_CALLS = 16;
const FIRST_OUTPUT_TOKENS = 4096;
const FIRST_HIDDEN_TOKENS = 2048;
const FIRST_TYPICAL_TOKENS = 512;
const RESPONSES_MAX = 10_000;

/** The sizes of this process's responses, oldest first, by the hash of their reference, which can be long. */
const sizes = new Map<string, number>();

export interface TokenEstimate {
  inputTokens: number;
  outputTokens: number;
}

/**
 * The recent usage of one model in this process.
 *
 * For quotas, it predicts the recent maximum. The excess of a high estimate is refunded when the call ends, whereas a low
 * one lets more calls start than the provider accepts.
 *
 * The cached share of the input is a mean instead. Each new conversation misses the cache once, so the recent worst
 * would nearly always be a miss. Requests that mark nothing for the cache have their own history.
 */
export class Estimator {
  #outputs = [FIRST_OUTPUT_TOKENS];
  #typicalOutputs = [FIRST_TYPICAL_TOKENS];
  #hiddenInputs = [FIRST_HIDDEN_TOKENS];
  /** By `marksCache`. */
  readonly #inputs = new Map<boolean, Counts[]>();

  /** Returns the tokens to take from the quotas. */
  expected(demand: Demand, refund: boolean): TokenEstimate {
    const recent = Math.max(...this.#outputs);
    const limit = demand.outputLimit;
    const output = refund ? Math.min(limit ?? recent, recent) : (limit ?? recent);
    return { inputTokens: countedInput(demand, this.#input(demand)), outputTokens: demand.choices * output };
  }

  /** Returns the usage to reserve money for under `reserve: 'estimate'`, where too much would refuse the call. */
  typical(demand: Demand): Usage {
    const mean = Math.ceil(sum(this.#typicalOutputs) / this.#typicalOutputs.length);
    const output = Math.min(demand.outputLimit ?? mean, mean);
    return { counts: { ...this.#input(demand), output_tokens: demand.choices * output }, variant: demand.variant };
  }

  /**
   * Returns the usage to charge for a stream that ended early.
   *
   * The output is at least typical, because reasoning can be hidden, and some providers finish the answer.
   */
  stopped(demand: Demand, { reported, outputTokens }: PartialUsage): Usage {
    const typical = this.typical(demand);
    const most = demand.choices * (demand.outputLimit ?? Infinity);
    const output = Math.min(Math.max(outputTokens, typical.counts.output_tokens), most);
    const known = reported?.counts.input_tokens ? reported : typical;
    return {
      ...known,
      counts: { ...known.counts, output_tokens: Math.max(output, reported?.counts.output_tokens ?? 0) },
    };
  }

  /** Returns the input tokens to reserve money for. Each file counts at least as the largest image. */
  worstInput(demand: Demand): number {
    const files = demand.files ? demand.files * largestImage(demand.model) : 0;
    return demand.inputBound + files + this.#hidden(demand);
  }

  /** Adds a finished call to the history. */
  record(demand: Demand, counts: Counts, reference?: string): void {
    const output = Math.ceil(counts.output_tokens / demand.choices);
    this.#outputs = [...this.#outputs, output].slice(-HISTORY_CALLS);
    this.#typicalOutputs = [...this.#typicalOutputs, output].slice(-HISTORY_CALLS);
    this.#inputs.set(demand.marksCache === true, [...this.#recentInputs(demand), counts].slice(-HISTORY_CALLS));
    if (reference) rememberContext(reference, counts);
    if (!demand.opaque) return;
    const hidden = Math.max(0, counts.input_tokens - demand.inputTokens);
    this.#hiddenInputs = [...this.#hiddenInputs, hidden].slice(-HISTORY_CALLS);
  }

  /** Returns the expected input, with the shares that recent calls read from the cache and wrote to it. */
  #input(demand: Demand): Counts {
    const tokens = demand.inputTokens + this.#hidden(demand);
    const recent = this.#recentInputs(demand);
    const total = (name: keyof Counts): number => sum(recent.map((counts) => counts[name] ?? 0));
    const share = (name: keyof Counts): number =>
      Math.floor((tokens * total(name)) / Math.max(1, total('input_tokens')));
    const written = share('cache_write_tokens');
    return {
      input_tokens: tokens,
      output_tokens: 0,
      cache_read_tokens: share('cache_read_tokens'),
      cache_write_tokens: written,
      cache_write_1h_tokens: demand.longCache ? written : 0,
      cache_write_12h_tokens: demand.cache12h && !demand.longCache ? written : 0,
    };
  }

  #recentInputs({ marksCache = false }: Demand): Counts[] {
    return this.#inputs.get(marksCache) ?? [];
  }

  #hidden(demand: Demand): number {
    return demand.opaque ? Math.max(...this.#hiddenInputs) : 0;
  }
}

/** Notes the input and output tokens of a response, all of which are input of a request that continues it. */
export function rememberContext(reference: string, counts: Counts): void {
  sizes.set(hash('sha256', reference), counts.input_tokens + counts.output_tokens);
  if (sizes.size > RESPONSES_MAX) sizes.delete(sizes.keys().next().value!);
}

/** Returns the tokens of a response, or `undefined` if this process has not seen it or has forgotten it. */
export function contextTokens(reference: string): number | undefined {
  return sizes.get(hash('sha256', reference));
}
