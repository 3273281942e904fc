/** Looks prices up in genai-prices, an optional peer dependency. The SDK never starts its price updates. */

import { readFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { join } from 'node:path';
import type * as GenaiPrices from '@pydantic/genai-prices';
import { ConfigError } from '../errors.js';
import { parseAmount } from '../money.js';
import { debug } from '../runtime/log.js';
import type { Counts, Demand, Usage } from './usage.js';

type Library = typeof GenaiPrices;
/** Each rate, with the amount that it applies to in millionths of the rate's unit. For tokens, that is their number. */
export type Items = (readonly [rate: bigint, millionths: number])[];
export type Itemize = (usage: Usage) => Items;

export interface Catalog {
  /** Identifies the price list in the spending report. */
  name: string;
  /** Returns the prices of a model, if it has any. */
  find(demand: Demand, model: string): Itemize | undefined;
}

let loading: Promise<Library | undefined> | undefined;
let name: string | undefined;

async function load(): Promise<Library | undefined> {
  try {
    return await import('@pydantic/genai-prices');
  } catch (error) {
    debug('failed to load genai-prices: %s', error);
    return undefined;
  }
}

/** The package exports neither its version nor its `package.json`. In a bundle, the version is therefore unknown. */
function listName(): string {
  try {
    const self = typeof __filename === 'string' ? __filename : import.meta.url;
    const entry = createRequire(self).resolve('@pydantic/genai-prices');
    const { version } = JSON.parse(readFileSync(join(entry, '../../package.json'), 'utf8')) as { version: string };
    return `genai-prices ${version.slice(0, 40)} (npm)`;
  } catch (error) {
    debug('failed to read the version of genai-prices: %s', error);
    return 'genai-prices (npm)';
  }
}

/** Returns `undefined` if the package is not installed. Throws `ConfigError` if it does not know the provider. */
export async function openCatalog(providerId: string | undefined): Promise<Catalog | undefined> {
  const library = await (loading ??= load());
  if (library === undefined) return undefined;
  if (providerId !== undefined && library.findProvider({ providerId }) === undefined) {
    throw new ConfigError(`provider: genai-prices has no '${providerId}'; use one of its IDs, such as 'groq'`);
  }
  const find: Catalog['find'] = ({ url, api }, model) => {
    const provider =
      providerId ??
      library.findProvider({ providerApiUrl: url })?.id ??
      library.findProvider({ modelId: model.toLowerCase() })?.id ??
      (api === 'messages' ? 'anthropic' : 'openai');
    const pricesOf = (priceContext?: GenaiPrices.PriceContext): GenaiPrices.ModelPrice | undefined =>
      library.calcPrice({}, model, { providerId: provider, priceContext })?.model_price;
    return pricesOf() && (({ counts, variant }) => itemize(library, pricesOf(variant)!, counts));
  };
  return { name: (name ??= listName()), find };
}

/**
 * The package computes in floating point, so it is asked only for whole numbers. With a price of one million for one
 * item and none for the others, its total is the amount of that item, after subtracting overlaps such as cached tokens.
 */
function itemize(library: Library, prices: GenaiPrices.ModelPrice, counts: Counts): Items {
  const rates = Object.entries(prices).flatMap(([key, price]) => (price === undefined ? [] : [{ key, price }]));
  const free = Object.fromEntries(rates.map(({ key }) => [key, 0]));
  return rates.map(({ key, price }) => {
    const model = { id: 'item', match: { equals: 'item' }, prices: { ...free, [key]: 1_000_000 } };
    const provider = { id: 'item', name: 'item', api_pattern: '', models: [model] };
    const amount = Math.round(library.calcPrice(counts, model.id, { provider })!.total_price);
    return [parseAmount(String(rateFor(price, counts.input_tokens)), 'price'), amount];
  });
}

/** The size of the whole input selects the tier. */
function rateFor(price: number | GenaiPrices.TieredPrices, inputTokens: number): number {
  if (typeof price === 'number') return price;
  const reached = price.tiers.filter(({ start }) => inputTokens > start).sort((a, b) => b.start - a.start);
  return reached[0]?.price ?? price.base;
}
