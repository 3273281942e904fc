/** Finds the results that a request returns for the model's latest tool calls. It accepts any JSON, and omits media. */

import { tryJson } from '../../core/runtime/json.js';
import type { StreamedCall, ToolResult } from '../../streams/call-parts.js';
import { listed } from './conversations.js';
import { at, isObject, isSet, type Json, objectAt, objectsAt, textAt } from './fields.js';

type Item = StreamedCall | ToolResult;

/** Returns the results after the last call. Frameworks may shorten earlier ones, which must not change the stream. */
export function latestResults(body: Json): ToolResult[] {
  const results: ToolResult[] = [];
  const calls = new Set<StreamedCall>();
  for (const item of itemsBackwards(body)) {
    if (!('call' in item)) calls.add(item);
    else if (calls.size > 0) break;
    else results.push(item);
  }
  return results.map((result) => withCall(result, calls)).reverse();
}

/** Returns a string itself, and any other value as JSON. */
export function asText(value: unknown): string {
  return typeof value === 'string' ? value : (tryJson(() => value) ?? '…');
}

/** Completes a result with its call, and removes that from `calls`. Both are visited from the last to the first. */
function withCall(result: ToolResult, calls: Set<StreamedCall>): ToolResult {
  const call = [...calls].find(({ id, name }) => id === result.call.id && ['', name].includes(result.call.name));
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
    yield resultOf(textAt(block, 'call_id'), '', block.output);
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
    isSet(at(block, 'json')) ? asText(at(block, 'json')) : textAt(block, 'text');
  const text = Array.isArray(content) ? content.map(textOf).filter(Boolean).join('\n') : asText(content ?? '');
  return { call: { id, name, arguments: '' }, text, isError };
}
