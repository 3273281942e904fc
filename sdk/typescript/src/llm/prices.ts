/**
 * Prices usage exactly, with the user's `prices` or with genai-prices. Amounts are integers, as in `money.ts`.
 *
 * Whatever makes a price a guess has a name in `Price.unpriced`, beside those of tools and quantities. Most have the form
 * `what=value`, and `remedyFor` says how the user can make the price exact.
 */

import { checkCount, checkOptions, show } from '../config/arguments.js';
import { isPlainObject } from '../core/runtime/json.js';
import { type Amount, parseAmount } from '../core/runtime/money.js';
import { ConfigError } from '../errors.js';
import { type Catalog, FEES, type Itemize, type Listing, openCatalog, optionsOf, rateOf12hWrite } from './catalog.js';
import type { TokenEstimate } from './estimates.js';
import { findEntry, largestOutput, undated } from './models.js';
import { deploymentOf } from './requests.js';
import { type Counts, type Demand, NO_TOKENS, totalCounts, type Usage } from './usage.js';

const MILLION = 1_000_000n;
const OPTIONS = ['inference_geo', 'service_tier', 'speed'];
const OPTION = new RegExp(` (?=(?:${OPTIONS.join('|')})=)`);
const REPORTS_COST = ['openrouter', 'x-ai'];
const REPORTS_COST_URL = /^https:\/\/((api\.)?openrouter\.ai|api\.x\.ai)\//;
const RATES = ['input', 'output', 'cacheRead', 'cacheWrite', 'cacheWrite1h', 'cacheWrite12h'] as const;
const ENTRY_FIELDS = new Map([
  ['cache_read', 'cacheRead'],
  ['cache_write', 'cacheWrite'],
  ['cache_write_1h', 'cacheWrite1h'],
  ['cache_write_12h', 'cacheWrite12h'],
  ['long_context', 'longContext'],
]);
// A stored prompt or agent names no model. Until the response does, it has the prices of an expensive one.
const UNNAMED_MODEL = { input: 10, output: 50, cacheRead: 1, cacheWrite: '12.5' };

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
  /** Writing to OpenAI's 12-hour cache. Defaults to 2.5 times `input`. */
  cacheWrite12h?: Amount | undefined;
  /** The prices of a call with more input tokens than `above`. */
  longContext?: (Omit<ModelPrices, 'longContext' | 'maxOutputTokens'> & { above: number }) | undefined;
  /** The most tokens that the model can write, which a request without an output limit reserves. */
  maxOutputTokens?: number | undefined;
}

/** An entry of `prices`. One with only `maxOutputTokens` keeps the prices of genai-prices. */
export type PricesEntry = ModelPrices | { maxOutputTokens: number };

/** An entry of `prices`. It gets the list's entry of its model, which may know of higher rates for a long input. */
type Entry = (listed: () => Listing | undefined) => Itemize;

/** The price of some usage. */
export interface Price {
  amount: bigint;
  /** What the amount leaves out or only approximates. See `remedyFor`. */
  unpriced: string[];
  /** The name and version of the price list, if one priced any of it. */
  priceList?: string | undefined;
}

/** The prices of a model. `own` returns the user's for exactly these options. */
interface Priced {
  itemize: Itemize;
  own(options: string): Itemize | undefined;
}
type Find = (billed: string, requested?: string) => Priced | undefined;

/** The prices of one meter. */
export class Prices {
  /** By `optionsOf`, and then by model. */
  readonly #own = new Map([['', new Map<string, Entry>()]]);
  /** By model. */
  readonly #outputs = new Map<string, number>();
  readonly #provider: string | undefined;
  readonly #name: string | undefined;

  constructor(prices: Readonly<Record<string, PricesEntry>> = {}, provider?: string, name?: string) {
    if (!isPlainObject(prices)) {
      throw new ConfigError(`prices: must be an object that maps each model to its prices, not ${show(prices)}`);
    }
    for (const [entry, rates] of Object.entries(prices)) {
      const [model, ...options] = entry.split(OPTION);
      const key = options.sort().join(' ');
      const what = `prices[${show(entry)}]`;
      const given = checkOptions(rates as ModelPrices, [...RATES, 'longContext', 'maxOutputTokens'], what);
      const { maxOutputTokens } = given;
      if (maxOutputTokens !== undefined) {
        this.#outputs.set(model!, checkCount(maxOutputTokens, `${what}.maxOutputTokens`));
        if (Object.keys(given).length === 1) continue;
      }
      this.#own.getOrInsert(key, new Map()).set(model!, parse(given, what));
    }
    this.#provider = provider;
    this.#name = name;
  }

  /** Throws `ConfigError` if the model has no price. */
  async quote(demand: Demand): Promise<Quote> {
    const catalog = await openCatalog();
    const provider = this.#provider;
    const find: Find = (billed, requested = billed) => this.#find(catalog, demand, billed, requested);
    const requested = find(demand.model);
    if (requested === undefined && provider !== undefined && catalog?.hasProvider(provider) === false) {
      throw new ConfigError(`provider: genai-prices has no '${provider}'; use one of its IDs, such as 'groq'`);
    }
    if (requested === undefined) throw unknownPrice(demand, catalog !== undefined, this.#provider);
    const reportsCost = REPORTS_COST.includes(provider ?? '') || REPORTS_COST_URL.test(demand.url ?? '');
    return new Quote(demand, requested, find, reportsCost, this.#outputs);
  }

  #find(catalog: Catalog | undefined, demand: Demand, billed: string, requested: string): Priced | undefined {
    const [standard, substituted] = this.#findStandard(catalog, demand, billed, requested);
    if (standard === undefined) return undefined;
    const own = (options: string): Itemize | undefined => {
      const entries = this.#own.get(options);
      const entry = entries && findEntry(entries, ...entryNames(billed, requested));
      return entry?.(() => catalog?.find(demand, billed, this.#provider, this.#name));
    };
    const itemize: Itemize = (usage) => {
      const found = own(optionsOf(usage.variant))?.({ counts: usage.counts }) ?? standard(usage);
      return substituted ? { ...found, unpriced: [...found.unpriced, `model=${billed}`] } : found;
    };
    return { itemize, own };
  }

  /** Returns the prices of the billed model, or else of the requested one, and whether that is another model. */
  #findStandard(
    catalog: Catalog | undefined,
    demand: Demand,
    billed: string,
    requested: string,
  ): [Itemize | undefined, boolean] {
    const listed = (model: string): Listing | undefined => catalog?.find(demand, model, this.#provider, this.#name);
    const entries = this.#own.get('')!;
    const renamed = undated(billed) !== undated(requested);
    const own = findEntry(entries, ...entryNames(billed, requested))?.(() => listed(billed));
    if (own === undefined) {
      const listing = listed(billed);
      if (listing) return [listing.itemize, false];
      const isUnnamed = !requested && (demand.api === 'responses' || demand.api === 'chat');
      return isUnnamed ? [parseRates(UNNAMED_MODEL, 'prices'), true] : [listed(requested)?.itemize, renamed];
    }
    // An entry may be for an alias, such as a deployment. Only the list can show that the models differ.
    const first = renamed && findEntry(entries, billed) === undefined ? listed(requested) : undefined;
    return [own, first !== undefined && (listed(billed) ?? first).id !== first.id];
  }
}

/** The prices for one call. */
export class Quote {
  constructor(
    private readonly demand: Demand,
    private readonly requested: Priced,
    private readonly find: Find,
    private readonly reportsCost: boolean,
    private readonly outputs: ReadonlyMap<string, number>,
  ) {}

  /** Returns the most output tokens of all choices of the call. */
  outputBound(model = this.demand.model): number {
    const { choices, outputLimit } = this.demand;
    return choices * (outputLimit ?? findEntry(this.outputs, model) ?? largestOutput(model));
  }

  /** Returns the most that the call can cost with this input. */
  bound(inputTokens: number): Price {
    const { searches = 1, fallbacks = [] } = this.demand;
    const first = this.worst({ inputTokens, outputTokens: this.outputBound() }, searches);
    let { amount } = first;
    // A model that declines may be billed too.
    for (const named of fallbacks) {
      // A router reports its cost, so a model without a price needs only that of an unnamed one.
      const model = this.demand.api !== 'chat' || this.find(named) ? named : '';
      const priced = this.find(model);
      if (priced === undefined) throw unknownPrice({ ...this.demand, model }, true, undefined);
      amount += this.worst({ inputTokens, outputTokens: this.outputBound(model) }, searches, priced).amount;
    }
    return { ...first, amount };
  }

  /** Returns the most that these tokens and searches can cost. */
  worst({ inputTokens, outputTokens }: TokenEstimate, searches = 0, priced = this.requested): Price {
    const { api, longCache, cache12h, opaque, files, tools = [], variant = {} } = this.demand;
    const plain = {
      input_tokens: inputTokens,
      output_tokens: outputTokens,
      web_searches: tools.includes('web_searches') ? searches : 0,
      storage_searches: tools.includes('storage_searches') ? searches : 0,
    };
    const cases: Counts[] = [
      plain,
      { ...plain, cache_write_tokens: inputTokens, cache_write_1h_tokens: longCache ? inputTokens : 0 },
    ];
    if (cache12h) cases.push({ ...plain, cache_write_tokens: inputTokens, cache_write_12h_tokens: inputTokens });
    // Images and speech are output tokens with a higher price.
    if (api === 'gemini' || api === 'interactions')
      cases.push({ ...plain, output_image_tokens: outputTokens }, { ...plain, output_audio_tokens: outputTokens });
    if (api === 'interactions') cases.push({ ...plain, output_video_tokens: outputTokens });
    // A request for speech is opaque.
    if (api === 'chat' && opaque) cases.push({ ...plain, output_audio_tokens: outputTokens });
    // Audio is the most expensive input.
    const uncached = files ? cases.filter((counts) => !counts.cache_write_tokens) : [];
    cases.push(...uncached.map((counts) => ({ ...counts, input_audio_tokens: inputTokens })));
    // The provider can fall back to the standard tier.
    const variants = Object.keys(variant).length > 0 ? [variant, {}] : [{}];
    return variants
      .flatMap((each) => cases.map((counts) => price(priced, { counts, variant: each })))
      .reduce((a, b) => (b.amount > a.amount ? b : a));
  }

  /**
   * Returns what the provider bills: its `reported` cost, or else the usage at the prices of the billed model.
   *
   * A part whose model has no price is charged at the prices of the call's model.
   */
  priceOf(usage: Usage, reported?: bigint): Price {
    if (reported !== undefined) return { amount: reported, unpriced: [] };
    const { model, cloud, variant = {}, unreported = [] } = this.demand;
    // Bedrock's responses omit the prefix of the model, which selects global or regional prices.
    const billed = (usage.model && cloud !== 'aws' ? this.find(usage.model, model) : undefined) ?? this.requested;
    const unpriced = [...unreported, ...(usage.unpriced ?? [])];
    const unconfirmed = Object.entries(variant).filter(([name]) => usage.variant?.[name] === undefined);
    if (optionsOf(Object.fromEntries(unconfirmed))) {
      // The response does not say whether the provider granted the options. Only the user's price settles that.
      usage = { ...usage, variant: { ...variant, ...usage.variant } };
      if (!billed.own(optionsOf(usage.variant))) unpriced.push(optionsOf(usage.variant));
    }
    const prices = [price(billed, usage)];
    for (const part of usage.parts ?? []) {
      const own = part.model ? this.find(part.model) : undefined;
      prices.push(own ? price(own, part) : price(billed, { ...part, variant: usage.variant }));
      unpriced.push(...(part.unpriced ?? []), ...(part.model && !own ? [`model=${part.model}`] : []));
    }
    return {
      amount: prices.reduce((sum, { amount }) => sum + amount, 0n),
      unpriced: [...new Set([...unpriced, ...prices.flatMap((priced) => priced.unpriced)])].sort(),
      priceList: prices.find(({ priceList }) => priceList)?.priceList,
    };
  }

  /** Returns what is known before the call to make its charge an estimate. */
  unpriced(): string[] {
    if (this.reportsCost) return [];
    const { tools = [], toolModels = [], variant } = this.demand;
    const fees = tools.filter((tool) => Object.hasOwn(FEES, tool));
    return this.priceOf({
      counts: { ...NO_TOKENS, ...Object.fromEntries(fees.map((fee) => [fee, 1])) },
      variant,
      parts: toolModels.map((model) => ({ counts: NO_TOKENS, model })),
      unpriced: tools.filter((tool) => !fees.includes(tool)),
    }).unpriced;
  }
}

/** Returns the names whose entries can price a call. That for a request without a model is a last resort. */
function entryNames(billed: string, requested: string): string[] {
  return requested ? [billed, requested] : [billed, undated(billed), ''];
}

function unknownPrice({ model, url = '' }: Demand, hasCatalog: boolean, provider: string | undefined): ConfigError {
  if (!model) {
    return new ConfigError(
      `the request to ${url} names no model, so it has no price and was not sent. If it is for another service on ` +
        'that server, pass instrument() a base URL that does not include it.',
    );
  }
  const failure = `has no known price, so the call was not sent. Pass ${ownPrices(model)}`;
  if (model === deploymentOf(url)) return new ConfigError(`${show(model)} is the name of a deployment and ${failure}.`);
  const other = provider === undefined ? 'set provider' : `check that provider ${show(provider)} offers it`;
  const remedy = hasCatalog ? `upgrade @pydantic/genai-prices, or ${other}` : 'install @pydantic/genai-prices';
  return new ConfigError(`model ${show(model)} ${failure}, or ${remedy}.`);
}

/** Adds the items up, and rounds the sum up to 12 decimal places. */
function price({ itemize }: Priced, usage: Usage): Price {
  const { items, ...basis } = itemize(usage);
  const millionths = items.reduce((sum, [rate, amount]) => sum + rate * BigInt(amount), 0n);
  return { amount: (millionths + MILLION - 1n) / MILLION, ...basis };
}

function parse(prices: ModelPrices, what: string): Entry {
  const { longContext } = prices;
  const base = parseRates(prices, what);
  if (longContext === undefined) {
    return (listed) => (usage) => {
      const found = base(usage);
      const isGuess = listed()?.isLong(usage.counts.input_tokens);
      return isGuess ? { ...found, unpriced: [...found.unpriced, 'long_context'] } : found;
    };
  }
  checkOptions(longContext, [...RATES, 'above'], `${what}.longContext`);
  const above = checkCount(longContext.above, `${what}.longContext.above`);
  const long = parseRates(longContext, `${what}.longContext`);
  return () => (usage) => (usage.counts.input_tokens > above ? long : base)(usage);
}

function parseRates(prices: ModelPrices, what: string): Itemize {
  const input = parseAmount(prices.input, `${what}.input`);
  const output = parseAmount(prices.output, `${what}.output`);
  const optional = (name: (typeof RATES)[number], otherwise: bigint): bigint =>
    prices[name] === undefined ? otherwise : parseAmount(prices[name], `${what}.${name}`);
  const cacheRead = optional('cacheRead', input);
  const cacheWrite = optional('cacheWrite', input);
  const cacheWrite1h = optional('cacheWrite1h', cacheWrite);
  const cacheWrite12h = optional('cacheWrite12h', rateOf12hWrite(input));
  return ({ counts, variant }) => {
    const { cache_read_tokens: read = 0, cache_write_tokens: written = 0, cache_write_1h_tokens: long = 0 } = counts;
    const written12h = counts.cache_write_12h_tokens ?? 0;
    const short = written - long - written12h;
    const items = [
      [input, counts.input_tokens + (counts.input_characters ?? 0) - read - written],
      [output, counts.output_tokens],
      [cacheRead, read],
      [cacheWrite, short],
      [cacheWrite1h, long],
      [cacheWrite12h, written12h],
    ] as const;
    const unpriced = Object.entries(totalCounts({ counts })).flatMap(([name, count]) => {
      // One rate cannot be right for both text and pictures.
      const mixed = /^output_(image|video)_tokens$/.test(name) && count < counts.output_tokens;
      return mixed || Object.hasOwn(FEES, name) || name.includes('audio') ? [name] : [];
    });
    // A model whose input is free has a free cache.
    if (read > 0 && prices.cacheRead === undefined && cacheRead) unpriced.push('cache_read');
    if (short > 0 && prices.cacheWrite === undefined && cacheWrite) unpriced.push('cache_write');
    if (long > 0 && prices.cacheWrite1h === undefined && cacheWrite1h) unpriced.push('cache_write_1h');
    if (written12h > 0 && prices.cacheWrite12h === undefined && cacheWrite12h) unpriced.push('cache_write_12h');
    if (optionsOf(variant)) unpriced.push(optionsOf(variant));
    return { items: [...items], unpriced };
  };
}

/** Returns the sentence that says how to price `name` in a call of `model`, or `undefined` if no option can. */
export function remedyFor(name: string, model: string): string | undefined {
  if (ENTRY_FIELDS.has(name)) return `Add ${ENTRY_FIELDS.get(name)} to the model's entry in prices`;
  const [, what, value] = /^(\w+)=(.+)$/.exec(name) ?? [];
  if (what === undefined) return undefined;
  const entry = what === 'model' ? value! : OPTIONS.includes(what) ? `${model} ${name}` : model;
  const own = ownPrices(entry);
  if (what !== 'host') return `Pass ${own}`;
  return `If the call is billed at a listed provider's prices, name it with the provider option. Otherwise pass ${own}`;
}

/** Returns the words that ask for an entry in `prices`. */
function ownPrices(entry: string): string {
  return `prices: { ${show(entry)}: { input: ..., output: ..., cacheRead: ... } } to the meter, in dollars per million tokens`;
}
