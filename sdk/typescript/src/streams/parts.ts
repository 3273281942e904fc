/** Writes the parts of a job's stream: a single one, and all those of a model call. */

import { isPlainObject, parse, toJson } from '../core/runtime/json.js';
import { endsInsidePair, type Outbox, type PartId, STREAM_CHARACTERS_MAX } from './outbox.js';

const VALUE_CHARACTERS = 8000; // of arguments or a result. Even with escapes, their piece fits into one write.
const NAME_CHARACTERS = 256;
const RESULT_SUFFIX = '.result'; // of its call's key

/** One part, which sends only the text that differs from what the stream already has. */
export class Part {
  readonly #outbox: Outbox;
  #text: string;
  /** The end of what this pass has written. */
  #position = 0;
  #highSurrogate = '';
  #hasEnded: boolean;

  /** `stored` is the text that it already has, and `hasEnded` whether that is complete. */
  constructor(
    outbox: Outbox,
    readonly id: PartId,
    stored = '',
    hasEnded = false,
  ) {
    this.#outbox = outbox;
    this.#text = stored;
    this.#hasEnded = hasEnded;
  }

  write(given: string): void {
    const text = this.#wellFormed(this.#highSurrogate + given);
    const at = this.#position;
    if (at > STREAM_CHARACTERS_MAX) return;
    // Reading a concatenated string copies it, so a part that only grows must not read its text.
    const stored = at < this.#text.length ? this.#text.slice(at, at + text.length) : '';
    this.#position += text.length;
    if (!text.startsWith(stored)) {
      this.#replace(this.#text.slice(0, at) + text);
    } else if (text.length > stored.length) {
      const added = text.slice(stored.length);
      this.#text += added;
      this.#hasEnded = false;
      this.#outbox.add(this.id, added);
    }
  }

  /** Begins a new pass, which sends nothing for as long as it repeats the text. */
  rewind(): void {
    this.#position = 0;
    this.#highSurrogate = '';
  }

  /** Discards the text that this pass has not repeated, and marks the end. Returns whether any text is left. */
  end(): boolean {
    if (this.#position < this.#text.length) this.#replace(this.#text.slice(0, this.#position));
    if (this.#position > 0 && !this.#hasEnded) {
      this.#hasEnded = true;
      this.#outbox.add(this.id, '', { end: true });
    }
    return this.#position > 0;
  }

  /** Makes this its whole text. */
  set(text: string): void {
    this.rewind();
    this.write(text);
    this.end();
  }

  #replace(text: string): void {
    this.#text = text;
    this.#hasEnded = false;
    this.#outbox.add(this.id, text, { reset: true });
  }

  /** A provider can split a surrogate pair between two events, and the cluster accepts only whole characters. */
  #wellFormed(text: string): string {
    this.#highSurrogate = endsInsidePair(text) ? text.slice(-1) : '';
    return text.slice(0, text.length - this.#highSurrogate.length).toWellFormed();
  }
}

/** A call as the provider has described it. `id` may be empty, and need not be unique. */
export interface StreamedCall {
  id: string;
  name: string;
  arguments: string;
}

/** A result in a request. `call` has what that request says about the call, so any of its fields may be empty. */
export interface ToolResult {
  call: StreamedCall;
  text: string;
  isError: boolean;
}

/** A tool call in the stream. `id` is unique in the job. */
export class ShownTool {
  hasResult = false;

  constructor(
    readonly id: string,
    readonly call: StreamedCall,
    public result: Part,
  ) {}

  /** The key of the model call that has requested it. */
  get response(): string {
    return this.result.id.key.split('.', 1)[0]!;
  }

  /** A framework may invent an ID for a call without one. A request may also omit the call, and so its name. */
  canHave({ call: { id, name } }: ToolResult): boolean {
    if (name === '') return id !== '' && shortName(id) === this.call.id;
    return name === this.call.name && ['', shortName(id)].includes(this.call.id);
  }

  show(text: string, isError = false): void {
    this.hasResult = true;
    this.result.set(encode(this.id, 'result', text, isError ? { isError } : {}));
  }
}

/**
 * The parts of one model call: its text, its reasoning, its tool calls and their results. They are reset together.
 *
 * `id` is that of the call's text. The keys of its other parts begin with that key and a dot.
 */
export class CallParts {
  /** By the keys of their results. */
  readonly tools = new Map<string, ShownTool>();
  readonly #outbox: Outbox;
  readonly #parts = new Map<string, Part>();

  constructor(
    outbox: Outbox,
    readonly id: PartId,
  ) {
    this.#outbox = outbox;
  }

  add(kind: PartId['kind'], name?: string): Part {
    const key = kind === 'model' ? this.id.key : `${this.id.key}.${this.#parts.size}`;
    return this.#keep(new Part(this.#outbox, { ...this.id, key, kind, name }));
  }

  /** Shows a tool call. It keeps the provider's ID, unless that is empty or used. */
  addTool(given: StreamedCall, usedIds: ReadonlySet<string>): ShownTool {
    const call = { id: shortName(given.id), name: shortName(given.name), arguments: given.arguments };
    const part = this.add('tool', call.name);
    const isUsable = call.id !== '' && !usedIds.has(call.id);
    const id = isUsable ? call.id : `call_${part.id.key.replace('.', '_')}`;
    part.set(encode(id, 'arguments', call.arguments, isUsable ? {} : { providerId: call.id }));
    return this.#addShown(part.id, id, call);
  }

  /** Takes over a part that the stream has. A result follows its call. */
  restore(part: Part, text: string): void {
    this.#keep(part);
    if (part.id.kind === 'tool') {
      const fields = JSON.parse(text) as { id: string; providerId?: string; arguments: string };
      const call = { id: fields.providerId ?? fields.id, name: part.id.name ?? '', arguments: fields.arguments };
      this.#addShown(part.id, fields.id, call);
    }
    const tool = this.tools.get(part.id.key);
    if (tool !== undefined) {
      tool.result = part;
      tool.hasResult = true;
    }
  }

  /** Marks the end of its parts, and returns whether any has text. */
  end(): boolean {
    return [...this.#parts.values()].map((part) => part.end()).includes(true);
  }

  clear(): void {
    this.tools.clear();
    // In reverse, so that no reader has a result without its call.
    for (const part of [...this.#parts.values()].reverse()) part.set('');
  }

  #keep(part: Part): Part {
    this.#parts.set(part.id.key, part);
    return part;
  }

  #addShown(part: PartId, id: string, call: StreamedCall): ShownTool {
    const result = new Part(this.#outbox, { ...part, key: part.key + RESULT_SUFFIX, kind: 'tool-result' });
    const tool = new ShownTool(id, call, this.#keep(result));
    this.tools.set(result.id.key, tool);
    return tool;
  }
}

/**
 * Gives each result to its call. `turns` has the results after each run of calls, all from the last to the first.
 *
 * A program may put each result directly after its call, so the earlier turns count too. But frameworks may shorten old
 * results, which must not change the stream. Those turns therefore serve only the calls that have no result, and those of
 * the responses that the last turn answers.
 */
export function showResults(tools: readonly ShownTool[], turns: Iterable<readonly ToolResult[]>): void {
  const left = new Set(tools);
  const byId = Map.groupBy(tools.toReversed(), ({ call }) => call.id);
  const matches: [ShownTool, ToolResult][] = [];
  let isLast = true;
  for (const turn of turns) {
    for (const result of turn) {
      const hasArguments = ({ call }: ShownTool): boolean => call.arguments === result.call.arguments;
      const rank = (tool: ShownTool): number => 2 * Number(hasArguments(tool)) + Number(!tool.hasResult);
      // Without an ID, only its arguments tell an earlier call from one of another conversation.
      const withoutId = (byId.get('') ?? []).filter((each) => isLast || hasArguments(each));
      const candidates = result.call.id ? [...(byId.get(shortName(result.call.id)) ?? []), ...withoutId] : withoutId;
      const [tool] = candidates
        .filter((each) => left.has(each) && each.canHave(result))
        .sort((a, b) => rank(b) - rank(a));
      if (tool === undefined) continue;
      left.delete(tool);
      matches.push([tool, result]);
    }
    if (isLast) {
      const answered = new Set(matches.map(([tool]) => tool.response));
      for (const tool of left) if (tool.hasResult && !answered.has(tool.response)) left.delete(tool);
    }
    if (left.size === 0) break;
    isLast = false;
  }
  for (const [tool, { text, isError }] of matches.reverse()) tool.show(text, isError);
}

export function shortName(name: string): string {
  return firstCharacters(name, NAME_CHARACTERS).toWellFormed();
}

function firstCharacters(text: string, count: number): string {
  return text.length <= count ? text : [...text.slice(0, 2 * count)].slice(0, count).join('');
}

function encode(id: string, name: string, value: string, marks: object): string {
  const start = firstCharacters(value, VALUE_CHARACTERS);
  const kept = start === value ? value : (shortenJson(value) ?? start);
  return JSON.stringify({ id, [name]: kept.toWellFormed(), ...marks, ...(start !== value && { shortened: true }) });
}

/** Cuts the text of a JSON object or array so that it stays one, because a page reads its fields. */
function shortenJson(text: string): string | undefined {
  try {
    const value = parse(text);
    if (typeof value !== 'object' || value === null) return undefined;
    let size = 0;
    for (let step = 4096; step >= 1; step /= 2) {
      if (size + step < VALUE_CHARACTERS && toJson(pruned(value, size + step)).length <= VALUE_CHARACTERS) size += step;
    }
    return toJson(pruned(value, size));
  } catch {
    return undefined;
  }
}

/** Cuts all strings and objects to a size, and arrays to a tenth of it, so that their first items stay readable. */
function pruned(value: unknown, size: number): unknown {
  if (typeof value === 'string') return firstCharacters(value, size);
  if (Array.isArray(value)) return value.slice(0, Math.ceil(size / 10)).map((item) => pruned(item, size));
  if (!isPlainObject(value)) return value;
  const fields = Object.entries(value).slice(0, size);
  return Object.fromEntries(fields.map(([name, item]) => [name, pruned(item, size)]));
}
