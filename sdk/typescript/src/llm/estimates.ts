/** Predicts the tokens of a call from its request and from recent calls of the same model. */

import type { Counts, Demand } from './usage.js';

const HISTORY_CALLS = 16;
const FIRST_OUTPUT_TOKENS = 4096;
const FIRST_HIDDEN_TOKENS = 2048;
const FIRST_TYPICAL_TOKENS = 512;
const UNLIMITED_OUTPUT_TOKENS = 4096; // the least that money is reserved for, if the request sets no limit

export interface TokenEstimate {
  inputTokens: number;
  outputTokens: number;
}

/**
 * The recent usage of one model in this process.
 *
 * For quotas, it predicts the recent maximum. The excess of a high estimate is refunded when the call ends, whereas a low
 * one lets more calls start than the provider accepts.
 */
export class Estimator {
  #outputs = [FIRST_OUTPUT_TOKENS];
  #typicalOutputs = [FIRST_TYPICAL_TOKENS];
  #hiddenInputs = [FIRST_HIDDEN_TOKENS];

  /** Returns the tokens to take from the quotas. */
  expected(demand: Demand, refund: boolean): TokenEstimate {
    const [recent, limit] = [Math.max(...this.#outputs), demand.outputLimit];
    const output = refund ? Math.min(limit ?? recent, recent) : (limit ?? recent);
    return { inputTokens: demand.inputTokens + this.#hidden(demand), outputTokens: demand.choices * output };
  }

  /** Returns the tokens to reserve money for under `reserve: 'estimate'`, where too many would refuse the call. */
  typical(demand: Demand): TokenEstimate {
    const mean = Math.ceil(this.#typicalOutputs.reduce((sum, each) => sum + each) / this.#typicalOutputs.length);
    const output = Math.min(demand.outputLimit ?? mean, mean);
    return { inputTokens: demand.inputTokens + this.#hidden(demand), outputTokens: demand.choices * output };
  }

  /** Returns the tokens to reserve money for. */
  worst(demand: Demand): TokenEstimate {
    const output = demand.outputLimit ?? Math.max(UNLIMITED_OUTPUT_TOKENS, ...this.#outputs);
    return { inputTokens: demand.inputBound + this.#hidden(demand), outputTokens: demand.choices * output };
  }

  /** Adds a finished call to the history. */
  record(demand: Demand, counts: Counts): void {
    const output = Math.ceil(counts.output_tokens / demand.choices);
    this.#outputs = [...this.#outputs, output].slice(-HISTORY_CALLS);
    this.#typicalOutputs = [...this.#typicalOutputs, output].slice(-HISTORY_CALLS);
    if (!demand.opaque) return;
    const hidden = Math.max(0, counts.input_tokens - demand.inputTokens);
    this.#hiddenInputs = [...this.#hiddenInputs, hidden].slice(-HISTORY_CALLS);
  }

  #hidden(demand: Demand): number {
    return demand.opaque ? Math.max(...this.#hiddenInputs) : 0;
  }
}
