/** What a call may use and what it did use, in terms that do not depend on the provider. */

export type Api =
  | 'chat'
  | 'responses'
  | 'embeddings'
  | 'messages'
  | 'gemini'
  | 'gemini_embeddings'
  | 'interactions'
  | 'converse'
  | 'images'
  | 'audio';
/** The fields of a request or response that select other prices, such as `service_tier`. */
export type Variant = Record<string, string>;

/** The size of a call, as far as it is known before the call. */
export interface Demand {
  model: string;
  /** The expected size of the visible input. */
  inputTokens: number;
  /** The most tokens that the visible input can have. */
  inputBound: number;
  /** The most output tokens per choice, if the request sets a limit. */
  outputLimit: number | undefined;
  choices: number;
  /** Whether the provider adds input of unknown size, such as an image or a stored conversation. */
  opaque?: boolean;
  /** Whether the request marks a part of its input for the prompt cache. */
  marksCache?: boolean;
  /** Whether the request may write to the one-hour prompt cache, which costs more. */
  longCache?: boolean;
  /** The same for OpenAI's 12-hour cache. */
  cache12h?: boolean;
  variant?: Variant;
  /** The tools with a fee, whose use the response shows. Searches have the names of their `Counts`. */
  tools?: string[];
  /** The models that tools may call. */
  toolModels?: string[];
  /** What the provider may bill without showing it in the response. */
  unreported?: string[];
  api?: Api;
  /** The provider's URL, which selects its prices. */
  url?: string;
  /** The genai-prices ID of the cloud whose kind of path the URL has, whatever its host. */
  cloud?: string | undefined;
  /** The host and any port of its URL. A call that is metered by hand has none. */
  server?: string;
  /** The most that a call for an image or for audio can use. It replaces the bounds on tokens. */
  ceiling?: Counts;
  /** What identifies the caller to that server. Only a salted hash of it leaves the process. */
  credential?: string;
  /** The number of images, documents and recordings in the input. */
  files?: number;
  /** The most searches that the request allows. Without a limit, one is reserved. */
  searches?: number | undefined;
  /** The further models that the provider may try. */
  fallbacks?: string[];
}

export type Medium = 'audio' | 'image' | 'video';

/**
 * Billed amounts. `input_tokens` and `output_tokens` include the other token counts.
 *
 * They have the names that genai-prices uses, and overlap as they do there: cached audio is part of both
 * `cache_read_tokens` and `input_audio_tokens`. It lacks `cache_write_12h_tokens`, which are part of
 * `cache_write_tokens`.
 */
export type Counts = {
  input_tokens: number;
  output_tokens: number;
  cache_read_tokens?: number;
  cache_write_tokens?: number;
  cache_write_1h_tokens?: number;
  cache_write_12h_tokens?: number;
  web_searches?: number;
  storage_searches?: number;
  audio_seconds?: number;
  input_characters?: number;
} & { [Name in `${'input' | 'output'}_${Medium}_tokens` | `cache_${Medium}_read_tokens`]?: number };

/** `model` and `variant` are those of the response. */
export interface Usage {
  counts: Counts;
  model?: string | undefined;
  variant?: Variant | undefined;
  /** Further passes of a model, which the counts do not include. One without a model has that of the call. */
  parts?: Usage[];
  /** The quantities and tools in the response that the meter does not know how to price. */
  unpriced?: string[];
  /** What a later request names to continue the response. */
  reference?: string | undefined;
}

export interface Billed {
  kind: 'billed';
  usage: Usage;
  /** The exact price, if the provider or the caller reports it. */
  cost?: bigint | undefined;
}

export type TokenQuota = 'tpm' | 'inputTpm' | 'outputTpm';

/** The provider rejected the call for its rate limit, and asks for a pause. */
export interface RateLimited {
  kind: 'rate-limited';
  cooldownSeconds: number;
  /** The provider's lowest limit that counts input tokens, if it names one. */
  inputLimit?: number | undefined;
  /** What the provider says remains. */
  tokensLeft?: ReadonlyMap<TokenQuota, number>;
}

/** How a call ended. A call with an unknown outcome is charged everything that it acquired. */
export type Outcome = { kind: 'unknown' | 'not-sent' } | Billed | RateLimited;

/** What a stream showed before it ended early. */
export interface PartialUsage {
  /** The usage that it had reported so far, if any. */
  reported: Usage | undefined;
  /** The approximate size of the output that passed. */
  outputTokens: number;
}

export const NO_TOKENS: Counts = { input_tokens: 0, output_tokens: 0 };
export const UNKNOWN: Outcome = { kind: 'unknown' };
export const NOT_SENT: Outcome = { kind: 'not-sent' };
export const REJECTED: Billed = { kind: 'billed', usage: { counts: NO_TOKENS } };

/** Returns the counts of a call and its parts together. Only `input_tokens` and `output_tokens` can be 0. */
export function totalCounts({ counts, parts = [] }: Usage): Counts {
  const totals: Record<string, number> = { ...NO_TOKENS };
  for (const [name, count] of [counts, ...parts.map((part) => part.counts)].flatMap(Object.entries<number>)) {
    if (count > 0) totals[name] = (totals[name] ?? 0) + count;
  }
  return totals as Counts;
}

/** Returns the input tokens that count against the provider's limits. Anthropic and Bedrock omit cache reads. */
export function countedInput({ api }: Demand, counts: Counts): number {
  return counts.input_tokens - (api === 'messages' || api === 'converse' ? (counts.cache_read_tokens ?? 0) : 0);
}

export function isEmpty(usage: Usage): boolean {
  return !Object.values(totalCounts(usage)).some(Boolean);
}
