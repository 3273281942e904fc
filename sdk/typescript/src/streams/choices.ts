/** What a program has chosen to show in a job's stream. */

import { checkFlag, checkOptions, show } from '../config/arguments.js';
import { callStorage } from '../core/runtime/call-state.js';
import { isPlainObject } from '../core/runtime/json.js';
import { ConfigError, NonRetryableError } from '../errors.js';

/** Set inside a step with `stream: false`. */
export const unstreamed = callStorage<true>();

/** What the stream of a queue's jobs has, besides their questions and `part` blocks. */
export interface StreamContent {
  /** Whether it has the text of streamed model calls, and a response that becomes the job's result. Defaults to true. */
  text?: boolean | undefined;
  /** Whether it has the reasoning of streamed model calls. Defaults to false. */
  reasoning?: boolean | undefined;
  /** The names of the tools whose calls and results it has, or `true` for all. Defaults to false. */
  tools?: boolean | readonly string[] | undefined;
}

/** Valid `StreamContent`. */
export interface Choice {
  text: boolean;
  reasoning: boolean;
  tools: boolean | ReadonlySet<string>;
}

/** Returns what the option `stream` chooses, or `undefined` for no stream. Throws `ConfigError`. */
export function parseChoice(stream: boolean | StreamContent): Choice | undefined {
  if (stream === false) return undefined;
  if (stream !== true && !isPlainObject(stream)) {
    throw new ConfigError(`stream: must be true or false, or options such as { tools: true }, not ${show(stream)}`);
  }
  const given: StreamContent = stream === true ? {} : stream;
  const {
    text = true,
    reasoning = false,
    tools = false,
  } = checkOptions(given, ['text', 'reasoning', 'tools'], 'stream');
  return {
    text: checkFlag(text, 'stream.text'),
    reasoning: checkFlag(reasoning, 'stream.reasoning'),
    tools: parseTools(tools),
  };
}

export function showsTool({ tools }: Choice, name: string): boolean {
  return typeof tools === 'boolean' ? tools : tools.has(name);
}

export function onlyTools({ tools }: Choice): Choice {
  return { text: false, reasoning: false, tools };
}

/** Returns the error for a name that misspells a tool of a request. Any other name may be another request's. */
export function findMisspelling({ tools }: Choice, offered: readonly string[]): NonRetryableError | undefined {
  if (typeof tools === 'boolean') return undefined;
  for (const name of tools.difference(new Set(offered))) {
    const spellings = spellingsOf(name);
    const real = offered.find((each) => !tools.has(each) && spellings.includes(simplified(each)));
    if (real === undefined) continue;
    return new NonRetryableError(
      `stream.tools: has '${name}', but the model's tool is named '${real}', so the model call was not sent. ` +
        'Correct the name. If these are two tools, rename one.',
    );
  }
  return undefined;
}

function simplified(name: string): string {
  const joined = name.toLowerCase().replace(/[-_. ]/g, '');
  return joined.replace(/([a-z])\1+/g, '$1');
}

/** Only a slip counts, because real names can differ in one character, as `get_cart` and `get_chart` do. */
function spellingsOf(name: string): string[] {
  const pairs = [...name.matchAll(/(?=[a-z]{2})/gi)].map(({ index }) => index);
  const swapped = pairs.map((at) => `${name.slice(0, at)}${name[at + 1]}${name[at]}${name.slice(at + 2)}`);
  return [name, ...swapped].map(simplified);
}

function parseTools(tools: unknown): Choice['tools'] {
  if (typeof tools === 'boolean') return tools;
  if (!Array.isArray(tools) || !tools.every((name) => typeof name === 'string')) {
    throw new ConfigError(`stream.tools: must be true, false or an array of names, not ${show(tools)}`);
  }
  return tools.length > 0 && new Set(tools);
}
