/**
 * Names what makes a price a guess, and says how the user can make it exact.
 *
 * The names go into `Price.unpriced`, beside those of tools and quantities. Most have the form `what=value`.
 */

import { show } from '../../config/arguments.js';
import type { Variant } from '../usage.js';

export const OPTIONS = ['inference_geo', 'service_tier', 'speed'];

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
const ENTRY_FIELDS = new Map([
  ['cache_read', 'cacheRead'],
  ['cache_write', 'cacheWrite'],
  ['cache_write_1h', 'cacheWrite1h'],
  ['cache_write_12h', 'cacheWrite12h'],
  ['long_context', 'longContext'],
]);
const OPENAI_REGION = /^https:\/\/([^./]+)\.api\.openai\.com\//;
const VERTEX_LOCATION = /\/locations\/([^/]+)\//;
const VERTEX = /aiplatform\.|\/locations\/|\/publishers\//;

/** Returns the options that are not standard, as they follow a model's name in `prices`, or `''` if all are. */
export function optionsOf(variant: Variant = {}): string {
  const chosen = Object.entries(variant).filter(([, value]) => !STANDARD.includes(value));
  return chosen
    .map(([name, value]) => `${name}=${value}`)
    .sort()
    .join(' ');
}

/** Returns the name for a provider that is only inferred. A call that is metered by hand has no URL. */
export function hostOf(url: string | undefined): string {
  return `host=${url?.split('/')[2]?.replace(/[[\]]/g, '') ?? 'unknown'}`;
}

/** Returns why the list's price of a model does not hold at this URL. `provider` and `model` are the list's IDs. */
export function surcharges(url: string, provider: string, model: string, audio: boolean): string[] {
  const region = OPENAI_REGION.exec(url)?.[1];
  if (region !== undefined) return [`region=${region}`];
  if (provider !== 'google' || !VERTEX.test(url)) return [];
  // Claude costs more in every region, and other models in a multi-region, such as `eu`.
  const location = VERTEX_LOCATION.exec(url)?.[1] ?? 'global';
  if (location !== 'global' && (model.includes('claude') || !location.includes('-'))) return [`region=${location}`];
  // Gemini's own API serves these with newer models, whose rates the list has for both.
  return model === 'gemini-2.5-pro' || (audio && model === 'gemini-2.5-flash') ? ['platform=vertex'] : [];
}

/** Returns the words that ask for an entry in `prices`. */
export function ownPrices(entry: string): string {
  return `prices: { ${show(entry)}: { input: ..., output: ..., cacheRead: ... } } to the meter, in dollars per million tokens`;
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
