/** What each API format provides. */

import { type Billed, type Demand, type PartialUsage, UNKNOWN, type Variant } from '../usage.js';
import { at, countAt, isObject, isSet, type Json, textAt } from './fields.js';
import { failure } from './rate-limits.js';

/** What becomes of an event. A caller often stops reading at the last output, so that waits for the usage after it. */
export type Role = 'pass' | 'wait' | 'usage';

export const BYTES_PER_TOKEN = 4; // typical; a token is never shorter than one byte

const MEDIA = [
  'image',
  'image_url',
  'input_image',
  'input_audio',
  'file',
  'input_file',
  'document',
  'computer_screenshot',
];
const STORED = ['item_reference', 'reasoning', 'compaction'];

/** What a request's body says about its cost. */
export interface Shape extends Pick<
  Demand,
  'outputLimit' | 'opaque' | 'variant' | 'tools' | 'toolModels' | 'unreported' | 'searches' | 'fallbacks'
> {
  choices?: number;
  /** The parts of the body whose size says nothing about their tokens. */
  media?: unknown[];
  /** Whether the provider adds instructions, for tools or structured output. */
  instructed?: boolean;
  /** The `Usage.reference` of a response whose input and output the provider adds. */
  continues?: string;
}

/** What identifies a request's turn, even after its instructions, tool results or settings have changed. */
export interface Conversation {
  /** The user's and the assistant's messages, and the IDs of stored ones. Without any, the whole body. */
  said: Json;
  /** The sorted names of the tools that are offered. A hosted tool without a name counts by its type. */
  tools: string[];
  /** Whether the request has an output schema, or asks for JSON. */
  structured: boolean;
}

/** One API format. */
export interface Format {
  describe: (body: Json) => Shape;
  /** Returns a request's conversation. It accepts any JSON. */
  converse: (body: Json) => Conversation;
  /** Returns the outcome of a whole response, or `undefined` if it reports no usage or is still running. */
  read: (response: Json) => Billed | undefined;
  Stream: typeof Stream;
  /** Matches the end of a path that retrieves or cancels a background response. Its group is the ID. */
  retrieval?: RegExp;
}

/** Rebuilds from events what `Format.read` needs of a response. */
export class Stream {
  /** What the call is charged if the stream ends here. */
  outcome = UNKNOWN;
  /** Whether nothing that follows can change `outcome`. */
  done = false;
  /** Whether a caller may take the reply as whole and stop reading. Its usage may still follow. */
  finished = false;
  /** Whether an event has reported an error. */
  failed = false;
  protected response: Json = {};
  protected generating = false;
  /** Whether `add` passes all generated text to `count`. If not, an early end is charged the reservation. */
  protected readonly countsOutput: boolean = false;
  readonly #read: Format['read'];
  /** By index, whether it has finished. */
  readonly #choices = new Map<number, boolean>();
  #cutOff = false;
  #outputBytes = 0;

  constructor(read: Format['read']) {
    this.#read = read;
  }

  /** Reads one event. */
  add(event: Json): Role;
  add(): Role {
    return 'pass';
  }

  /** Reads the `[DONE]` that ends a chat stream. */
  end(): void {
    this.done = true;
    this.finish();
  }

  /** The ID of the response, or `''` if no event has shown it. */
  get responseId(): string {
    return textAt(this.response, 'id');
  }

  /** Returns what the stream has shown so far, or `undefined` if it is complete or its output is not counted. */
  partial(): PartialUsage | undefined {
    if (!this.countsOutput || (this.done && !this.#cutOff)) return undefined;
    const outputTokens = Math.ceil(this.#outputBytes / BYTES_PER_TOKEN);
    return { reported: this.#read(this.response)?.usage, outputTokens };
  }

  protected count(...texts: unknown[]): void {
    for (const text of texts) if (typeof text === 'string') this.#outputBytes += Buffer.byteLength(text);
  }

  protected accept(): void {
    this.outcome = this.#read(this.response) ?? this.outcome;
  }

  protected finish(): void {
    this.finished ||= !this.failed;
  }

  /** Reads an event's choices, and returns whether all that the stream has shown have their field `reason`. */
  protected choicesFinished(choices: Json[], reason: string): boolean {
    for (const choice of choices) {
      const index = countAt(choice, 'index');
      this.#choices.set(index, this.#choices.get(index) || isSet(choice[reason]));
    }
    return this.#choices.size > 0 && [...this.#choices.values()].every(Boolean);
  }

  /** Ends the stream with an error. After output, that is an early end. */
  protected fail(error: unknown): void {
    this.done = this.failed = this.#cutOff = true;
    if (this.generating) return;
    this.outcome = failure(error);
    this.accept();
  }
}

/** Returns the fields of a request or response that can select other prices. */
export function priceVariant(...objects: Json[]): Variant {
  const names = ['service_tier', 'speed', 'inference_geo'];
  const fields = objects.flatMap((each) => names.map((name) => [name, textAt(each, name).toLowerCase()] as const));
  return Object.fromEntries(fields.filter(([, value]) => value !== ''));
}

/** Returns the media in OpenAI's or Anthropic's content blocks, and whether any block refers to stored context. */
export function opaqueBlocks(...contents: unknown[]): { media: Json[]; stored: boolean } {
  const blocks = findOpaque(contents);
  const media = blocks.filter((block) => MEDIA.includes(textAt(block, 'type')));
  return { media, stored: media.length < blocks.length };
}

function findOpaque(value: unknown): Json[] {
  if (Array.isArray(value)) return value.flatMap(findOpaque);
  if (!isObject(value)) return [];
  if (['text', 'content'].includes(textAt(value, 'source', 'type'))) return findOpaque(at(value, 'source', 'content'));
  const type = textAt(value, 'type');
  return MEDIA.includes(type) || STORED.includes(type) ? [value] : findOpaque([value.content, value.output]);
}
