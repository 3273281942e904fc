/** Looks prices up in genai-prices, an optional peer dependency. The SDK never starts its price updates. */

import { readFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { join } from 'node:path';
import type * as GenaiPrices from '@pydantic/genai-prices';
import { debug } from '../core/runtime/log.js';
import { parseAmount } from '../core/runtime/money.js';
import { type Counts, type Demand, totalCounts, type Usage, type Variant } from './usage.js';

type Library = typeof GenaiPrices;

/** The counts that have a fee instead of a price per token, and the names of their rates. */
export const FEES = { web_searches: 'web_searches_kcount', storage_searches: 'storage_searches_kcount' } as const;

const STANDARD = [
  'default',
  'auto',
  'standard',
  'standard_only',
  'on_demand',
  'unspecified',
  'global',
  'not_available',
];
const OPENAI_REGION = /^https:\/\/([^./]+)\.api\.openai\.com\//;
const VERTEX_LOCATION = /\/locations\/([^/]+)\//;
const VERTEX = /aiplatform\.|\/locations\/|\/publishers\//;

/** Each rate, with the amount that it applies to in millionths of the rate's unit. For tokens, that is their number. */
export type Items = (readonly [rate: bigint, millionths: number])[];
/** The prices of one model. It ignores the `parts` and `unpriced` of the usage. */
export type Itemize = (usage: Usage) => { items: Items; unpriced: string[]; priceList?: string };

/** A model in the price list. */
export interface Listing {
  id: string;
  itemize: Itemize;
  /** Returns whether a call with this input has other rates than a short one. */
  isLong(inputTokens: number): boolean;
}

export interface Catalog {
  hasProvider(id: string): boolean;
  /** Returns the prices of a model, if it has any. By default, the demand selects the provider. */
  find(
    demand: Demand,
    model: string,
    providerId: string | undefined,
    meterName: string | undefined,
  ): Listing | undefined;
}

let loading: Promise<Catalog | undefined> | undefined;

/** Returns `undefined` if the package is not installed. */
export function openCatalog(): Promise<Catalog | undefined> {
  return (loading ??= load());
}

async function load(): Promise<Catalog | undefined> {
  try {
    const library = await import('@pydantic/genai-prices');
    // With webpack, Next.js replaces an optional package that is not installed with an empty module.
    return typeof library.findProvider === 'function' ? catalogOf(library, listName()) : undefined;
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

function catalogOf(library: Library, priceList: string): Catalog {
  return {
    hasProvider: (providerId) => library.findProvider({ providerId }) !== undefined,
    find({ url, api, cloud }, model, given, meterName) {
      const named = given ?? library.findProvider({ providerApiUrl: url })?.id;
      const providerId =
        named ??
        cloud ??
        library.findProvider({ modelId: model.toLowerCase() })?.id ??
        (api === 'messages' ? 'anthropic' : 'openai');
      const standard = library.calcPrice({}, model, { providerId });
      if (!standard) return undefined;
      const { id } = standard.model;
      // A call by hand has no URL that could contradict the meter's name.
      const inferred = named === undefined && (url !== undefined || providerId !== meterName);
      return {
        id,
        isLong: (inputTokens) => inputRate(standard, inputTokens) !== inputRate(standard, 0),
        itemize(usage) {
          const found = library.calcPrice({}, model, { providerId, priceContext: usage.variant })!;
          const { cache_write_12h_tokens: written12h = 0, ...counts } = totalCounts({ counts: usage.counts });
          if (written12h > 0) counts.cache_write_tokens! -= written12h; // these count as plain input, and get a surcharge
          const guessed = surcharges(url ?? '', found.provider.id, id, 'input_audio_tokens' in counts);
          if (guessed.length === 0 && inferred) guessed.push(hostOf(url));
          const unpriced = [...lacking(found, usage), ...guessed];
          const items = itemize(library, found.model_price, counts);
          if (written12h > 0) {
            const rate = inputRate(found, counts.input_tokens);
            items.push([rateOf12hWrite(rate) - rate, written12h]);
            unpriced.push('cache_write_12h');
          }
          return { items, unpriced, priceList };
        },
      };
    },
  };
}

/** Returns the fees and price variants of the usage that the list does not have. */
function lacking({ model, model_price: rates, provider }: GenaiPrices.PriceCalculation, usage: Usage): string[] {
  const fees = Object.entries(FEES).filter(
    ([name, rate]) => usage.counts[name as keyof Counts] && rates[rate] === undefined,
  );
  // genai-prices ignores the variants of a model that it found under another provider.
  const listed = provider.models.includes(model) ? (model.price_variants ?? []) : [];
  const variants = Object.entries(usage.variant ?? {}).filter(
    ([name, value]) => !listed.some(({ when }) => when[name] === value),
  );
  return [
    ...fees.map(([name]) => name),
    ...(optionsOf(Object.fromEntries(variants)) ? [optionsOf(usage.variant)] : []),
  ];
}

/** Returns the options that are not standard, as they follow a model's name in `prices`, or `''` if all are. */
export function optionsOf(variant: Variant = {}): string {
  const chosen = Object.entries(variant).filter(([, value]) => !STANDARD.includes(value));
  return chosen
    .map(([name, value]) => `${name}=${value}`)
    .sort()
    .join(' ');
}

/** Returns the name for a provider that is only inferred. A call that is metered by hand has no URL. */
function hostOf(url: string | undefined): string {
  return `host=${url?.split('/')[2]?.replace(/[[\]]/g, '') ?? 'unknown'}`;
}

/** Returns why the list's price of a model does not hold at this URL. `provider` and `model` are the list's IDs. */
function surcharges(url: string, provider: string, model: string, audio: boolean): string[] {
  const region = OPENAI_REGION.exec(url)?.[1];
  if (region !== undefined) return [`region=${region}`];
  if (provider !== 'google' || !VERTEX.test(url)) return [];
  // Claude costs more in every region, and other models in a multi-region, such as `eu`.
  const location = VERTEX_LOCATION.exec(url)?.[1] ?? 'global';
  if (location !== 'global' && (model.includes('claude') || !location.includes('-'))) return [`region=${location}`];
  // Gemini's own API serves these with newer models, whose rates the list has for both.
  return model === 'gemini-2.5-pro' || (audio && model === 'gemini-2.5-flash') ? ['platform=vertex'] : [];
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

function inputRate({ model_price: rates }: GenaiPrices.PriceCalculation, inputTokens: number): bigint {
  return parseAmount(String(rateFor(rates.input_mtok ?? 0, inputTokens)), 'price');
}

/** The size of the whole input selects the tier. */
function rateFor(price: number | GenaiPrices.TieredPrices, inputTokens: number): number {
  if (typeof price === 'number') return price;
  const reached = price.tiers.filter(({ start }) => inputTokens > start).sort((a, b) => b.start - a.start);
  return reached[0]?.price ?? price.base;
}

/** genai-prices has no rate for 12-hour cache writes. Others list 2.5 times the input price, or 2 for some models. */
export function rateOf12hWrite(inputRate: bigint): bigint {
  return (inputRate * 5n) / 2n;
}
