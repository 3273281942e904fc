/** Prices usage exactly, with the user's `prices` or with genai-prices. Amounts are integers, as in `money.ts`. */

import { checkOptions, show } from '../arguments.js';
import { ConfigError } from '../errors.js';
import { isPlainObject } from '../json.js';
import { type Amount, parseAmount } from '../money.js';
import { type Itemize, type Items, openCatalog } from './catalog.js';
import type { TokenEstimate } from './estimates.js';
import { findEntry } from './model-names.js';
import { deploymentOf } from './requests.js';
import type { Demand, Usage } from './usage.js';

const MILLION = 1_000_000n;

/** The prices of a model, in dollars per million tokens. */
export interface ModelPrices {
  input: Amount;
  output: Amount;
  /** Defaults to `input`. */
  cacheRead?: Amount | undefined;
  /** Defaults to `input`. */
  cacheWrite?: Amount | undefined;
  /** Writing to the one-hour cache. Defaults to `cacheWrite`. */
  cacheWrite1h?: Amount | undefined;
}

/** An amount, and what it is based on. */
export interface Priced {
  amount: bigint;
  estimated?: boolean | undefined;
  /** The name and version of the price list, if one was used. */
  priceList?: string | undefined;
}

/** The prices for one call. */
export interface Quote {
  /** The price list of the requested model, unless that has the user's prices. */
  priceList: string | undefined;
  /** Returns the most that these tokens can cost. */
  worst(tokens: TokenEstimate): bigint;
  /** Returns what the provider bills, by the model in the response if that has a price. */
  cost(usage: Usage): Priced;
}

export class Prices {
  readonly #own: Map<string, Itemize>;
  readonly #provider: string | undefined;

  constructor(prices: Readonly<Record<string, ModelPrices>> = {}, provider?: string) {
    if (!isPlainObject(prices)) {
      throw new ConfigError(`prices: must be an object that maps each model to its prices, not ${show(prices)}`);
    }
    this.#own = new Map(Object.entries(prices).map(([model, each]) => [model, parse(each, `prices[${show(model)}]`)]));
    this.#provider = provider;
  }

  /** Throws `ConfigError` if the model has no price. */
  async quote(demand: Demand): Promise<Quote> {
    const own = findEntry(this.#own, demand.model);
    const catalog = own ? undefined : await openCatalog(this.#provider);
    const requested = own ?? catalog?.find(demand, demand.model);
    if (requested === undefined) throw unknownPrice(demand, catalog !== undefined);
    return {
      priceList: catalog?.name,
      worst({ inputTokens, outputTokens }) {
        const plain = { input_tokens: inputTokens, output_tokens: outputTokens };
        const written = {
          ...plain,
          cache_write_tokens: inputTokens,
          cache_write_1h_tokens: demand.longCache ? inputTokens : 0,
        };
        // The provider can fall back to the standard tier.
        const variants = Object.keys(demand.variant ?? {}).length > 0 ? [demand.variant, {}] : [{}];
        return variants
          .flatMap((variant) => [plain, written].map((counts) => total(requested({ counts, variant }))))
          .reduce((a, b) => (a > b ? a : b));
      },
      cost: (usage) => {
        const given = usage.model ? findEntry(this.#own, usage.model, demand.model) : own;
        if (given) return { amount: total(given(usage)) };
        const listed = usage.model ? catalog?.find(demand, usage.model) : undefined;
        return { amount: total((listed ?? requested)(usage)), priceList: catalog?.name };
      },
    };
  }
}

function unknownPrice({ model, url = '' }: Demand, hasCatalog: boolean): ConfigError {
  const failure =
    `has no known price, so the call was not sent. Pass prices: { ${show(model)}: ` +
    `{ input: '0.15', output: '0.60' } } to the meter, in dollars per million tokens`;
  if (model === deploymentOf(url)) return new ConfigError(`${show(model)} is the name of a deployment and ${failure}.`);
  const remedy = hasCatalog ? 'upgrade @pydantic/genai-prices, or set provider' : 'install @pydantic/genai-prices';
  return new ConfigError(`model ${show(model)} ${failure}, or ${remedy}.`);
}

/** Adds the items up, and rounds the sum up to 12 decimal places. */
function total(items: Items): bigint {
  return (items.reduce((sum, [rate, amount]) => sum + rate * BigInt(amount), 0n) + MILLION - 1n) / MILLION;
}

function parse(prices: ModelPrices, what: string): Itemize {
  checkOptions(prices, ['input', 'output', 'cacheRead', 'cacheWrite', 'cacheWrite1h'], what);
  const [input, output] = [parseAmount(prices.input, `${what}.input`), parseAmount(prices.output, `${what}.output`)];
  const optional = (name: keyof ModelPrices, otherwise: bigint): bigint =>
    prices[name] === undefined ? otherwise : parseAmount(prices[name], `${what}.${name}`);
  const [cacheRead, cacheWrite] = [optional('cacheRead', input), optional('cacheWrite', input)];
  const cacheWrite1h = optional('cacheWrite1h', cacheWrite);
  return ({ counts }) => {
    const { cache_read_tokens: read = 0, cache_write_tokens: written = 0, cache_write_1h_tokens: long = 0 } = counts;
    return [
      [input, counts.input_tokens - read - written],
      [output, counts.output_tokens],
      [cacheRead, read],
      [cacheWrite, written - long],
      [cacheWrite1h, long],
    ];
  };
}
