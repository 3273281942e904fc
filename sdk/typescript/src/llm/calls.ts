/** Meters a call by hand, for a provider whose client does not use `fetch` or whose API the meter does not know. */

import { type Abortable, checkCount, checkOptions, type Duration, durationMs } from '../config/arguments.js';
import { type Amount, parseAmount } from '../core/runtime/money.js';
import { untilInterrupted } from '../core/work/regions.js';
import { ConfigError } from '../errors.js';
import type { Ticket } from './accounts/settlements.js';
import { wasNotSent } from './refusals.js';
import { NOT_SENT, type Outcome, REJECTED, UNKNOWN } from './usage.js';

export interface MeteredCallOptions extends Abortable {
  /** The size of the input. Pass an upper bound to make the budget strict. */
  inputTokens: number;
  /** The output limit of the request, if it has one. */
  maxOutputTokens?: number | undefined;
}

export interface UsageReport {
  /** All input tokens, including the cached ones. */
  inputTokens: number;
  /** All output tokens, including reasoning. */
  outputTokens: number;
  cacheReadTokens?: number | undefined;
  cacheWriteTokens?: number | undefined;
  /** The price in dollars, if the provider reports it. By default, the meter computes it. */
  cost?: Amount | undefined;
}

/** One call of a provider, which `Meter.call` passes to its function. The last report is charged. */
export interface MeteredCall {
  /** Reports what the provider bills. */
  reportUsage(usage: UsageReport): void;
  /** Reports that the provider rejected the call, and bills nothing. `retryAfter` pauses the meter's quotas. */
  reportRejection(options?: { retryAfter?: Duration | undefined }): void;
}

/** Calls `fn`, and settles the call with its last report. */
export async function runMetered<T>(fn: (call: MeteredCall) => T, ticket: Ticket): Promise<Awaited<T>> {
  let outcome = UNKNOWN;
  let running = true;
  const report = (method: string, reported: Outcome): void => {
    if (!running) throw new ConfigError(`${method}: the call was already charged; report before the function returns`);
    outcome = reported;
  };
  try {
    return await untilInterrupted(
      fn({
        reportUsage: (usage) => report('reportUsage', parseReport(usage)),
        reportRejection(options = {}) {
          const { retryAfter } = checkOptions(options, ['retryAfter'], 'reportRejection');
          if (retryAfter === undefined) return report('reportRejection', REJECTED);
          report('reportRejection', {
            kind: 'rate-limited',
            cooldownSeconds: durationMs(retryAfter, 'retryAfter') / 1000,
          });
        },
      }),
    );
  } catch (error) {
    if (outcome === UNKNOWN && wasNotSent(error)) outcome = NOT_SENT;
    throw error;
  } finally {
    running = false;
    await ticket.settle(outcome);
  }
}

function parseReport(usage: UsageReport): Outcome {
  checkOptions(usage, ['inputTokens', 'outputTokens', 'cacheReadTokens', 'cacheWriteTokens', 'cost'], 'reportUsage');
  const counts = {
    input_tokens: checkCount(usage.inputTokens, 'inputTokens', 0),
    output_tokens: checkCount(usage.outputTokens, 'outputTokens', 0),
    cache_read_tokens: checkCount(usage.cacheReadTokens ?? 0, 'cacheReadTokens', 0),
    cache_write_tokens: checkCount(usage.cacheWriteTokens ?? 0, 'cacheWriteTokens', 0),
  };
  const cached = counts.cache_read_tokens + counts.cache_write_tokens;
  if (cached > counts.input_tokens) {
    throw new ConfigError(`inputTokens: must include the ${cached} cached tokens, but is ${counts.input_tokens}`);
  }
  const cost = usage.cost === undefined ? undefined : parseAmount(usage.cost, 'cost');
  return { kind: 'billed', usage: { counts }, cost };
}
