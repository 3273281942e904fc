/** The `usage` object of OpenAI's APIs, with the additions of compatible servers. */

import { minorUnit, parseAmount } from '../../core/runtime/money.js';
import { type Billed, type Counts, isEmpty, type Usage } from '../usage.js';
import { priceVariant } from './base.js';
import { anyOf, at, countAt, type Json, objectAt, objectsAt, textAt, unknownQuantities } from './fields.js';

const TICK = minorUnit(10); // xAI's unit

const KNOWN = anyOf(
  /(prompt|completion|input|output|total|reasoning|cached|num_cached|prompt_cache_(hit|miss))_tokens/,
  /cache_(read|creation)_input_tokens/,
  /(prompt|completion|input|output)_tokens_details\.(text|audio|image|video|reasoning|cached|cache_write|cache_creation|(accepted|rejected)_prediction)_tokens/,
  /(prompt|input)_tokens_details\.cache_write_tokens_details\.ttl_(30m|12h)_tokens/,
  /(estimated_)?cost(_details|_in_usd_ticks)?|.*(_time|_ms|_per_sec|_per_second)|time_.*/,
);
const CACHE_READS = ['cached_tokens', 'num_cached_tokens', 'prompt_cache_hit_tokens', 'cache_read_input_tokens'];

/** What a response bills outside its `usage`. */
interface Extras extends Pick<Usage, 'parts' | 'unpriced' | 'reference'> {
  counts?: Partial<Counts>;
}

/** Returns the tokens in a `usage` object. */
export function readUsage(usage: Json): Required<Pick<Usage, 'counts' | 'unpriced'>> {
  const [sent, received] = 'prompt_tokens' in usage ? ['prompt', 'completion'] : ['input', 'output'];
  const inputs = countAt(usage, `${sent}_tokens`);
  // Some compatible servers count reasoning tokens only in the total.
  const outputs = Math.max(countAt(usage, `${received}_tokens`), countAt(usage, 'total_tokens') - inputs);
  const given = usage[`${sent}_tokens_details`];
  const made = usage[`${received}_tokens_details`];
  const reads = [countAt(given, 'cached_tokens'), ...CACHE_READS.map((name) => countAt(usage, name))];
  const writes = [countAt(given, 'cache_write_tokens'), countAt(given, 'cache_creation_tokens')];
  const read = Math.min(inputs, Math.max(...reads));
  const written = Math.min(inputs - read, Math.max(...writes, countAt(usage, 'cache_creation_input_tokens')));
  const audioIn = Math.min(inputs - read - written, countAt(given, 'audio_tokens'));
  const audioOut = Math.min(outputs, countAt(made, 'audio_tokens'));
  const counts = {
    input_tokens: inputs,
    output_tokens: outputs,
    cache_read_tokens: read,
    cache_write_tokens: written,
    cache_write_12h_tokens: Math.min(written, countAt(given, 'cache_write_tokens_details', 'ttl_12h_tokens')),
    input_audio_tokens: audioIn,
    input_image_tokens: Math.min(inputs - read - written - audioIn, countAt(given, 'image_tokens')),
    output_audio_tokens: audioOut,
    output_image_tokens: Math.min(outputs - audioOut, countAt(made, 'image_tokens')),
  };
  return { counts, unpriced: unknownQuantities(usage, KNOWN) };
}

/** Returns the outcome of a response, or `undefined` if it does not report what it used. */
export function readOutcome(response: Json, extras: Extras = {}): Billed | undefined {
  const reported = objectAt(response, 'usage');
  const { counts, unpriced } = readUsage(reported);
  const cost = reportedCost(reported);
  const usage = {
    counts: { ...counts, ...extras.counts },
    model: textAt(response, 'model') || undefined,
    variant: priceVariant(response, reported),
    parts: extras.parts ?? [],
    unpriced: [...unpriced, ...(extras.unpriced ?? [])],
    reference: extras.reference,
  };
  if (counts.input_tokens || counts.output_tokens || cost) return { kind: 'billed', usage, cost };
  return ranNoModel(response) && isEmpty(usage) && usage.unpriced.length === 0 ? { kind: 'billed', usage } : undefined;
}

/** Returns whether a usage of zero is true, as when a program calls its next tool. A gateway may just not count. */
function ranNoModel(response: Json): boolean {
  return (
    response.status === 'completed' &&
    ['input_tokens', 'output_tokens'].every((name) => at(response, 'usage', name) === 0) &&
    objectsAt(response, 'output').every(
      (item) => item.type === 'program_output' || at(item, 'caller', 'type') === 'program',
    )
  );
}

/** Returns what the provider says that it bills. */
export function reportedCost(usage: Json): bigint | undefined {
  const ticks = countAt(usage, 'cost_in_usd_ticks');
  if (ticks > 0) return BigInt(ticks) * TICK;
  const cost = dollars(usage.cost);
  if (cost === undefined) return dollars(at(usage, 'cost', 'total_cost')); // Perplexity
  // A gateway may report 0 for a model that it cannot price. OpenRouter, which sends `is_byok`, means that it is free.
  if (usage.is_byok !== true) return cost > 0n || 'is_byok' in usage ? cost : undefined;
  // OpenRouter bills only its fee, and the user's own provider the rest.
  const upstream = dollars(at(usage, 'cost_details', 'upstream_inference_cost'));
  return upstream === undefined ? undefined : cost + upstream;
}

function dollars(value: unknown): bigint | undefined {
  return typeof value === 'number' && value >= 0 && value < 1e308 ? parseAmount(value, 'cost') : undefined;
}
