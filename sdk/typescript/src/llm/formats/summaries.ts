/**
 * Finds what people read in a call, so that histories and streams need to know no API format.
 *
 * That is the text, the tool calls and the reasoning of a response, and the results of tools in a request. Media are left
 * out. Each reader takes a whole response or one event of a stream, and accepts any JSON.
 */

import { tryJson } from '../../core/runtime/json.js';
import { shorten, type StoredSummary } from '../../durable/history/content.js';
import type { Part, StreamedCall, ToolResult } from '../../streams/parts.js';
import type { Api } from '../usage.js';
import { listed } from './conversations.js';
import { at, countAt, isObject, isSet, type Json, objectAt, objectsAt, pick, sum, textAt } from './fields.js';

const TEXT_CHARACTERS = 4000;
const ARGUMENT_CHARACTERS = 2000;
const NAME_CHARACTERS = 256;
const CALLS_MAX = 32;
// The types of the calls whose results the program returns. The provider runs those of any other type.
const PROGRAM_CALLS = /^(tool_use|(function|custom_tool|computer|shell|local_shell|apply_patch)_call)$/;
// The fields in which OpenAI's own tools have their arguments, unless that is `action`.
const BUILT_IN_ARGUMENTS = ['actions', 'operation', 'code', 'queries', 'revised_prompt', 'file_id', 'video_id'];
const PATH_STEP = /\.([^.[]+)|\['(.*?)'\]|\[(\d{1,9})\]/g; // of a JSONPath
const SEPARATOR = '\n\n';

interface Call {
  name: string;
  given: unknown;
  id: string;
  type?: string;
  choice?: number;
  hasFailed?: boolean;
  /** The arguments that a stream sends later. They replace the placeholder in `given`. */
  streamed?: string;
}

/** Collects the text and the tool calls of one response. `part` gets the text of its first choice as that arrives. */
export class Summary {
  readonly #api: Api;
  readonly #part: Part | undefined;
  /** By choice. */
  #texts = new Map<number, string>();
  #calls: Call[] = [];
  /** By their position in the response. */
  #latest = new Map<number | string, Call>();
  /** The choices of a chat completion that have had text or a tool call in a delta. */
  readonly streamedChoices = new Set<number>();

  constructor(api: Api, part?: Part) {
    this.#api = api;
    this.#part = READERS[api] === readEmbeddings ? undefined : part;
  }

  /** Reads a whole response, or the next event of a stream. */
  add(event: Json): void {
    READERS[this.#api]?.(this, event);
  }

  /** Returns the field `summary` of a record, unless the response has neither text nor a tool call. */
  stored(): StoredSummary | undefined {
    let shortened = this.#calls.length > CALLS_MAX;
    const cut = (text: string, limit: number): string => {
      const short = shorten(text, limit);
      shortened ||= short !== text;
      return short;
    };
    const texts = [...this.#texts].sort(([a], [b]) => a - b).map(([, text]) => text);
    const text = cut(texts.join('\n\n'), TEXT_CHARACTERS);
    const calls = this.#calls.slice(0, CALLS_MAX).map((call) => ({
      name: cut(call.name, NAME_CHARACTERS),
      arguments: cut(argumentsOf(call), ARGUMENT_CHARACTERS),
      ...(call.type === 'server_tool_use' && { hosted: true }),
    }));
    return text || calls.length > 0 ? { text, calls, ...(shortened && { shortened }) } : undefined;
  }

  /** The whole text of the first choice. */
  get text(): string {
    return this.#texts.get(0) ?? '';
  }

  get hasText(): boolean {
    return this.#texts.size > 0;
  }

  /** Returns the calls of the first choice, each with whether the provider has run it. */
  toolCalls(): (StreamedCall & { isHosted: boolean; hasFailed: boolean })[] {
    return this.#calls
      .filter(({ choice }) => !choice)
      .map((call) => ({
        id: call.id,
        name: call.name,
        arguments: argumentsOf(call),
        isHosted: !PROGRAM_CALLS.test(call.type ?? 'tool_use'),
        hasFailed: call.hasFailed === true,
      }));
  }

  clear(): void {
    this.#texts = new Map();
    this.#calls = [];
    this.#latest = new Map();
    this.streamedChoices.clear();
    this.#part?.rewind();
  }

  addText(text: unknown, choice = 0): void {
    if (!text || typeof text !== 'string') return;
    this.#texts.set(choice, (this.#texts.get(choice) ?? '') + text);
    if (choice === 0) this.#part?.write(text);
  }

  /** Begins a call. Some servers repeat its name and ID in every event, and others give all calls one position. */
  addCall(position: number | string, call: Call, mayRepeat = false): void {
    if (!call.name || (mayRepeat && call.id && this.#latest.get(position)?.id === call.id)) return;
    this.#latest.set(position, call);
    this.#calls.push(call);
  }

  /** Adds the next piece of a call's arguments, or all of them as an object. */
  addArguments(position: number | string, given: unknown): void {
    const call = this.#latest.get(position);
    if (call && typeof given === 'string') call.streamed = (call.streamed ?? '') + given;
    else if (call && isObject(given)) call.given = given;
  }

  /** Adds one of Gemini's `partialArgs`, which is a value or the next piece of a string. */
  addArgument(position: number, piece: Json): void {
    const call = this.#latest.get(position);
    const steps = [...textAt(piece, 'jsonPath').matchAll(PATH_STEP)];
    if (call === undefined || steps.length >= 100) return;
    const path = steps.map(([, name, quoted, index]) => name ?? quoted ?? Number(index));
    call.given = withValue(call.given, path, piece.stringValue ?? piece.numberValue ?? piece.boolValue ?? null);
  }
}

function withValue(old: unknown, [step, ...rest]: (string | number)[], value: unknown): unknown {
  if (step === undefined) return typeof old === 'string' && typeof value === 'string' ? old + value : value;
  if (typeof step === 'string') return { ...objectAt(old), [step]: withValue(at(old, step), rest, value) };
  const items = listed(old);
  return items.toSpliced(step, 1, withValue(items[step], rest, value));
}

function argumentsOf({ streamed, given }: Call): string {
  return asText(firstSet(streamed, given) ?? {});
}

/** Returns a string itself, and any other value as JSON. */
function asText(value: unknown): string {
  return typeof value === 'string' ? value : (tryJson(() => value) ?? '…');
}

function firstSet(...values: unknown[]): unknown {
  return values.find(isSet);
}

/** Reads content blocks, items or steps that have a `type`. */
function addBlocks(summary: Summary, blocks: unknown, position = 0): void {
  for (const block of objectsAt(listed(blocks))) {
    const kind = textAt(block, 'type');
    if (kind === 'message' || kind === 'model_output') {
      for (const part of listed(block.content)) summary.addText(firstSet(at(part, 'text'), at(part, 'refusal')));
    } else if (kind === 'text') {
      summary.addText(block.text);
    } else if (/(tool_use|_call)$/.test(kind)) {
      summary.addCall(position, callIn(block, kind));
    }
  }
}

function callIn(block: Json, kind: string): Call {
  const given = firstSet(block.arguments, block.input, pick(block, BUILT_IN_ARGUMENTS), block.action);
  const id = textAt(block, 'call_id') || textAt(block, 'id');
  const hasFailed = block.status === 'failed' || isSet(block.error);
  const call = { name: textAt(block, 'name') || kind, given, id, type: kind, hasFailed };
  if (block.execution === 'client') call.type = 'function_call';
  else if (at(block, 'environment', 'type') === 'container_reference') call.type = 'container_call';
  return call;
}

/** Reads one field of each choice, because some servers repeat a delta in `text`, or all of them in `message`. */
function readChat(summary: Summary, event: Json): void {
  for (const choice of objectsAt(event, 'choices')) {
    const number = countAt(choice, 'index');
    const delta = objectAt(choice, 'delta');
    if ([delta.content, delta.refusal, delta.tool_calls, delta.function_call].some(isSet)) {
      summary.streamedChoices.add(number);
    }
    const isStreamed = summary.streamedChoices.has(number);
    const message = isStreamed ? delta : objectAt(choice, 'message');
    if (!isSet(message) && !isSet(delta)) summary.addText(choice.text, number); // a legacy completion
    for (const part of [...listed(message.content), message.refusal]) {
      summary.addText(at(part, 'text') ?? part, number);
    }
    for (const call of [...listed(message.tool_calls), ...listed(message.function_call)]) {
      const called = objectAt(firstSet(at(call, 'function'), at(call, 'custom'), call));
      const position = `${number} ${countAt(call, 'index')}`;
      const given = firstSet(called.arguments, called.input);
      summary.addCall(
        position,
        { name: textAt(called, 'name'), given, id: textAt(call, 'id'), choice: number },
        isStreamed,
      );
      summary.addArguments(position, given);
    }
  }
}

function readResponses(summary: Summary, event: Json): void {
  if (event.object === 'response.compaction') return; // its output repeats earlier messages, such as the user's
  const kind = textAt(event, 'type');
  const position = countAt(event, 'output_index');
  const output = firstSet(objectsAt(event, 'output'), objectsAt(event, 'response', 'output'));
  if (output) {
    summary.clear(); // the last event of a stream repeats everything
    addBlocks(summary, output);
  } else if (kind === 'response.output_item.added') {
    addBlocks(summary, event.item, position);
  } else if (kind === 'response.output_text.delta' || kind === 'response.refusal.delta') {
    summary.addText(event.delta);
  } else if (/_(arguments|input)\.delta$/.test(kind)) {
    summary.addArguments(position, event.delta);
  }
}

function readMessages(summary: Summary, event: Json): void {
  const position = countAt(event, 'index');
  addBlocks(summary, firstSet(event.content, at(event, 'message', 'content'), event.content_block), position);
  summary.addText(at(event, 'delta', 'text'));
  summary.addArguments(position, at(event, 'delta', 'partial_json'));
}

function readGemini(summary: Summary, event: Json): void {
  for (const candidate of objectsAt(event, 'candidates')) {
    const choice = countAt(candidate, 'index');
    for (const part of objectsAt(candidate, 'content', 'parts')) {
      if (!part.thought) summary.addText(part.text, choice);
      const call = objectAt(part, 'functionCall');
      summary.addCall(choice, { name: textAt(call, 'name'), given: call.args, id: textAt(call, 'id'), choice });
      for (const piece of objectsAt(call, 'partialArgs')) summary.addArgument(choice, piece);
    }
  }
}

function readInteractions(summary: Summary, event: Json): void {
  const position = countAt(event, 'index');
  const delta = objectAt(event, 'delta');
  addBlocks(summary, firstSet(event.steps, event.outputs, event.step), position);
  if (delta.type === 'text') summary.addText(delta.text);
  summary.addArguments(position, delta.arguments);
}

function readConverse(summary: Summary, event: Json): void {
  const position = countAt(event, 'contentBlockIndex');
  for (const block of [...objectsAt(event, 'output', 'message', 'content'), objectAt(event, 'start')]) {
    for (const part of [block, ...objectsAt(block, 'citationsContent', 'content')]) summary.addText(part.text);
    const call = objectAt(block, 'toolUse');
    const type = textAt(call, 'type') || 'tool_use';
    summary.addCall(position, { name: textAt(call, 'name'), given: call.input, id: textAt(call, 'toolUseId'), type });
  }
  summary.addText(at(event, 'delta', 'text'));
  summary.addArguments(position, at(event, 'delta', 'toolUse', 'input'));
}

function readEmbeddings(summary: Summary, event: Json): void {
  const count = sum(['data', 'embedding', 'embeddings', 'predictions'].map((name) => listed(event[name]).length));
  if (count > 0) summary.addText(count === 1 ? '1 embedding' : `${count} embeddings`);
}

/** A durable job does not record images and audio. */
const READERS: Partial<Record<Api, (summary: Summary, event: Json) => void>> = {
  chat: readChat,
  responses: readResponses,
  embeddings: readEmbeddings,
  messages: readMessages,
  gemini: readGemini,
  gemini_embeddings: readEmbeddings,
  interactions: readInteractions,
  converse: readConverse,
};

// ------------------------------------------------------------------ reasoning

type Found = Iterable<[text: string, isDelta: boolean]>;

/**
 * Returns what an event adds to the reasoning of its first choice. `isFirst` says that there was none before.
 *
 * Its readers yield each text with whether that is a delta, because the last event of some streams repeats all deltas
 * in whole blocks. Signatures and encrypted blocks are in other fields.
 */
export function reasoningIn(api: Api, event: Json, isFirst: boolean): string {
  const found = [...(REASONING_READERS[api]?.(event) ?? [])].filter(([text]) => text !== '');
  const deltas = found.map(([text, isDelta]) => (isDelta ? text : '')).join('');
  return deltas || (isFirst ? found.map(([text]) => text).join(SEPARATOR) : '');
}

function firstOf(...lists: Json[][]): Json[] {
  return lists.find((list) => list.length > 0) ?? [];
}

function* chatReasoning(event: Json): Found {
  for (const choice of objectsAt(event, 'choices').filter((each) => countAt(each, 'index') === 0)) {
    for (const field of ['delta', 'message']) {
      const message = objectAt(choice, field);
      yield [textAt(message, 'reasoning_content') || textAt(message, 'reasoning'), field === 'delta'];
      for (const block of objectsAt(message, 'content')) {
        const texts = objectsAt(block, 'thinking').map((part) => textAt(part, 'text')); // Mistral
        yield [texts.join(''), field === 'delta'];
      }
    }
  }
}

function* responsesReasoning(event: Json): Found {
  const kind = textAt(event, 'type');
  if (kind === 'response.reasoning_summary_text.delta' || kind === 'response.reasoning_text.delta') {
    yield [textAt(event, 'delta'), true];
  } else if (kind === 'response.reasoning_summary_part.added' && countAt(event, 'summary_index') > 0) {
    yield [SEPARATOR, true];
  } else if (event.object !== 'response.compaction') {
    const items = firstOf(objectsAt(event, 'output'), objectsAt(event, 'response', 'output'));
    for (const item of items.filter(({ type }) => type === 'reasoning')) {
      for (const part of firstOf(objectsAt(item, 'summary'), objectsAt(item, 'content')))
        yield [textAt(part, 'text'), false];
    }
  }
}

function* messagesReasoning(event: Json): Found {
  for (const block of firstOf(objectsAt(event, 'content'), objectsAt(event, 'message', 'content'))) {
    yield [textAt(block, 'thinking'), false];
  }
  yield [textAt(event, 'content_block', 'thinking') || textAt(event, 'delta', 'thinking'), true];
}

function* geminiReasoning(event: Json): Found {
  for (const candidate of objectsAt(event, 'candidates').filter((each) => countAt(each, 'index') === 0)) {
    for (const part of objectsAt(candidate, 'content', 'parts')) {
      if (part.thought) yield [textAt(part, 'text'), true];
    }
  }
}

function* interactionsReasoning(event: Json): Found {
  const steps = firstOf(objectsAt(event, 'steps'), objectsAt(event, 'outputs'), [objectAt(event, 'step')]);
  for (const step of steps.filter(({ type }) => type === 'thought')) {
    for (const part of objectsAt(step, 'summary')) yield [textAt(part, 'text'), 'step' in event];
  }
  if (at(event, 'delta', 'type') === 'thought_summary') yield [textAt(event, 'delta', 'content', 'text'), true];
}

function* converseReasoning(event: Json): Found {
  for (const block of objectsAt(event, 'output', 'message', 'content')) {
    yield [textAt(block, 'reasoningContent', 'reasoningText', 'text'), false];
  }
  yield [textAt(event, 'delta', 'reasoningContent', 'text'), true];
}

const REASONING_READERS: Partial<Record<Api, (event: Json) => Found>> = {
  chat: chatReasoning,
  responses: responsesReasoning,
  messages: messagesReasoning,
  gemini: geminiReasoning,
  interactions: interactionsReasoning,
  converse: converseReasoning,
};

// ------------------------------------------------------------------ the results of tools

type Item = StreamedCall | ToolResult;

/** Yields the results that follow each run of calls in a request, all from the last to the first. */
export function* resultsBackwards(body: Json): Iterable<ToolResult[]> {
  const results: ToolResult[] = [];
  const calls = new Set<StreamedCall>();
  for (const item of itemsBackwards(body)) {
    if ('call' in item && calls.size > 0) {
      yield results.splice(0).map((result) => withCall(result, calls));
      calls.clear();
    }
    if ('call' in item) results.push(item);
    else calls.add(item);
  }
  yield results.map((result) => withCall(result, calls));
}

/** Completes a result with its call, and removes that from `calls`. Both are visited from the last to the first. */
function withCall(result: ToolResult, calls: Set<StreamedCall>): ToolResult {
  const call = calls.values().find(({ id, name }) => id === result.call.id && ['', name].includes(result.call.name));
  if (call === undefined) return result;
  calls.delete(call);
  return { ...result, call };
}

/** The shapes of the formats do not overlap, so one walk reads them all. */
function* itemsBackwards(body: Json): Iterable<Item> {
  const messages = [body.messages, body.contents, listed(body.input)].map((each) => objectsAt(each)).find(isSet) ?? [];
  for (const message of messages.reverse()) {
    const blocks = [message.content, message.parts].map((each) => objectsAt(each)).find(isSet) ?? [];
    yield* [message, ...blocks].flatMap((each) => [...itemsOf(each)]).reverse();
  }
}

function* itemsOf(block: Json): Iterable<Item> {
  const kind = textAt(block, 'type');
  const response = block.functionResponse ?? block.function_response;
  if (block.role === 'tool' || block.role === 'function') {
    yield resultOf(textAt(block, 'tool_call_id'), textAt(block, 'name'), block.content);
  } else if (kind === 'tool_result') {
    yield resultOf(textAt(block, 'tool_use_id'), '', block.content, block.is_error === true);
  } else if (kind.endsWith('_call_output')) {
    const output = at(block, 'output', 'type') === 'computer_screenshot' ? '' : block.output;
    const outcomes = objectsAt(block, 'output').map((command) => objectAt(command, 'outcome'));
    const isError = block.status === 'failed' || outcomes.some((outcome) => isSet(outcome) && outcome.exit_code !== 0);
    const callId = textAt(block, 'call_id') || textAt(block, 'id'); // a local shell has only the latter
    yield resultOf(callId, '', output, isError);
  } else if (kind === 'tool_search_output') {
    yield resultOf(textAt(block, 'call_id'), '', asText(objectsAt(block, 'tools')));
  } else if (kind === 'function_result') {
    yield resultOf(textAt(block, 'call_id'), textAt(block, 'name'), block.result, block.is_error === true);
  } else if (isObject(response)) {
    yield resultOf(textAt(response, 'id'), textAt(response, 'name'), response.response);
  } else if (isObject(block.toolResult)) {
    const { content, status } = block.toolResult;
    yield resultOf(textAt(block.toolResult, 'toolUseId'), '', content, status === 'error');
  } else if (kind === 'tool_use' || kind.endsWith('_call')) {
    yield callOf(textAt(block, 'call_id') || textAt(block, 'id'), block, kind);
  }
  for (const call of objectsAt(block, 'tool_calls'))
    yield callOf(textAt(call, 'id'), objectAt(call.function ?? call.custom));
  for (const call of objectsAt([block.functionCall, block.function_call, block.toolUse])) {
    yield callOf(textAt(call, 'id') || textAt(call, 'toolUseId'), call);
  }
}

function callOf(id: string, call: Json, kind = ''): StreamedCall {
  const given = [call.arguments, call.input, call.args].find(isSet) ?? {};
  return { id, name: textAt(call, 'name') || kind, arguments: asText(given) };
}

function resultOf(id: string, name: string, content: unknown, isError = false): ToolResult {
  const textOf = (block: unknown): string =>
    isSet(at(block, 'json'))
      ? asText(at(block, 'json'))
      : textAt(block, 'text') || textAt(block, 'stdout') + textAt(block, 'stderr');
  const text = Array.isArray(content) ? content.map(textOf).filter(Boolean).join('\n') : asText(content ?? '');
  return { call: { id, name, arguments: '' }, text, isError };
}
