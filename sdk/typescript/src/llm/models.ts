/**
 * What a model's name tells: its entry in `models` and `prices`, its largest output, and the tokens of one image.
 *
 * `llm.json` specifies the two tables for both SDKs. The first pattern that occurs in a model's name decides. Where a
 * family's models or providers differ, its row has the highest value.
 */

const DATE = /(-20\d{2}-[01]\d-[0-3]\d|[-@]20\d{2}[01]\d[0-3]\d)$/;

const OUTPUTS: [RegExp, number][] = [
  [/gpt-4(-turbo|-[0-9]{4}|$)/i, 8_192],
  [/gpt-4o|gpt-audio|gpt-5[0-9.]*-chat/i, 16_384],
  [/gpt-4\.1/i, 32_768],
  [/gpt-5-pro/i, 272_000],
  [/(^|[/:])o[134](-|$)/i, 100_000],
  [/claude-opus-4([-.][01]\b|[-@]2025|$)/i, 32_000],
  [/claude-(haiku|sonnet|opus)-4[-.]5/i, 64_000],
  [/gemini-(2\.5-flash|3-pro)-image/i, 32_768],
  [/gemini-[23]/i, 65_536],
  [/gemini-(4|helium)|kimi-k3/i, 1_048_576],
  [/nova-(micro|lite|pro|premier)/i, 10_000],
  [/gpt-oss|glm-|minimax-|moonshot-v1|muse-|ergo-|openai\.gpt-6/i, 131_072],
  [/deepseek-(v3\.2|v4|flash)/i, 393_216],
  [/stral|kimi-k2|grok-(code|build-0)/i, 262_144],
  [/grok-4\.[5-7]/i, 524_288],
  [/grok-/i, 1_000_000],
];
const OTHER_OUTPUT = 128_000;

const IMAGES: [RegExp, number][] = [
  [/gpt-4o-mini/i, 48_169],
  [/claude|gemini|gpt-4o/i, 4_784],
  [/gpt-(4|5($|-|\.[1-5]))/i, 12_000],
];
const OTHER_IMAGE = 36_000;

/** Returns the first exact entry for these names, or else the first for a name without its snapshot date. */
export function findEntry<T>(entries: ReadonlyMap<string, T>, ...models: string[]): T | undefined {
  if (entries.size === 0) return undefined;
  const names = [...models, ...models.map(undated)];
  return names.map((name) => entries.get(name)).find((entry) => entry !== undefined);
}

/** Returns a model's name without the date of its snapshot. */
export function undated(model: string): string {
  return model.replace(DATE, '');
}

/** Returns the most output tokens of one choice, including reasoning, if the request sets no limit. */
export function largestOutput(model: string): number {
  return OUTPUTS.find(([pattern]) => pattern.test(model))?.[1] ?? OTHER_OUTPUT;
}

/** Returns the most input tokens of one image. Providers shrink or reject a larger one. */
export function largestImage(model: string): number {
  return IMAGES.find(([pattern]) => pattern.test(model))?.[1] ?? OTHER_IMAGE;
}
