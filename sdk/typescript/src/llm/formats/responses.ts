/** OpenAI's responses, and their compaction. */

import { type Billed, isEmpty } from '../usage.js';
import { type Conversation, type Format, opaqueBlocks, priceVariant, type Role, type Shape, Stream } from './base.js';
import { conversation, listed, type Message, partsOf, toolName } from './conversations.js';
import {
  anyOf,
  at,
  countAt,
  hasAny,
  isSet,
  type Json,
  objectAt,
  objectsAt,
  textAt,
  unknownQuantities,
} from './fields.js';
import { readOutcome, readUsage } from './openai-usage.js';

// The caller runs these tools, or they cost only their tokens.
const NO_FEE = anyOf(
  /|function|custom(_tool)?|namespace|computer(_use_preview)?|local_shell|apply_patch|mcp|tool_search|clock/,
  /programmatic_tool_calling/,
);
const FREE_ACTIONS = ['open_page', 'find_in_page', 'find'];
const KNOWN_TOOL_USAGE = anyOf(/image_gen|web_search\.num_requests/);
const STORED_CONTEXT = ['conversation', 'prompt', 'context_management'];
const RUNNING = ['queued', 'in_progress'];
const PREAMBLE = ['response.created', 'response.queued', 'response.in_progress', 'keepalive', 'ping'];
const LAST_EVENTS = ['response.completed', 'response.incomplete', 'response.failed'];

function describe(body: Json): Shape {
  const { media, stored } = opaqueBlocks(body.input);
  const tools = objectsAt(body, 'tools');
  const fees = tools.flatMap((tool) => feesOf(textAt(tool, 'type'), tool));
  const hosted = tools.some(({ type }) => (type ?? 'custom') !== 'custom' && type !== 'function');
  const repeats = at(body, 'reasoning', 'mode') === 'pro'; // it bills the input of several passes
  return {
    outputLimit: countAt(body, 'max_output_tokens') || undefined,
    media,
    opaque: stored || hasAny(body, STORED_CONTEXT) || hosted || repeats || isSet(at(body, 'multi_agent', 'enabled')),
    instructed: [tools, body.text].some(isSet),
    variant: priceVariant(body),
    tools: fees.filter((fee) => fee !== 'image_generation'),
    toolModels: fees.includes('image_generation') ? [imageModel(body)] : [],
    searches: countAt(body, 'max_tool_calls') || undefined,
    continues: textAt(body, 'previous_response_id'),
  };
}

/** Returns the name of the fee for a tool, or for a call of it, if it has one. */
function feesOf(kind: string, tool: Json): string[] {
  if (kind.startsWith('web_search')) return ['web_searches'];
  if (kind === 'file_search') return ['storage_searches'];
  if (kind === 'shell') return textAt(tool, 'environment', 'type').startsWith('container') ? [kind] : [];
  if (kind === 'video_read' || kind === 'video_metadata') return tool.execution === 'server' ? [kind] : [];
  return NO_FEE.test(kind) ? [] : [kind];
}

/** Returns the image tool's model. The provider's default changes, so it gets a name that no list has. */
function imageModel(body: Json): string {
  const tool = objectsAt(body, 'tools').find(({ type }) => type === 'image_generation');
  return textAt(tool, 'model') || 'image_generation';
}

/** The variables of a stored prompt can hold the user's words. */
function converse(body: Json): Conversation {
  const tools = objectsAt(body, 'tools');
  const grouped = tools.flatMap((group) =>
    objectsAt(group, 'tools').map((tool) => `${toolName(group)}.${toolName(tool)}`),
  );
  return conversation(body, {
    messages: listed(at(body, 'input')),
    read: messageOf,
    tools: [...tools.map(toolName), ...grouped],
    structured: !['', 'text'].includes(textAt(body, 'text', 'format', 'type')),
    previous: 'previous_response_id',
    stored: ['conversation', 'prompt'],
  });
}

/** Reads an input item. Calls and references are items of their own, without a role. */
function messageOf(item: unknown): Message {
  const role = textAt(item, 'role');
  if (role && ['', 'message'].includes(textAt(item, 'type'))) return { role, content: partsOf(at(item, 'content')) };
  return { role: role || (typeof item === 'string' ? 'user' : 'assistant'), content: partsOf(item) };
}

function read(response: Json): Billed | undefined {
  if (response.background && RUNNING.includes(textAt(response, 'status'))) return undefined;
  const fees = objectsAt(response, 'output')
    .filter((item) => textAt(item, 'type').endsWith('_call') && !FREE_ACTIONS.includes(textAt(item, 'action', 'type')))
    .flatMap((call) => feesOf(textAt(call, 'type').replace(/_call$/, ''), call));
  const count = (name: string): number => fees.filter((fee) => fee === name).length;
  const toolUsage = objectAt(response, 'tool_usage');
  const image = { ...readUsage(objectAt(toolUsage, 'image_gen')), model: imageModel(response) };
  const counted = ['web_searches', 'storage_searches', ...(isEmpty(image) ? [] : ['image_generation'])];
  return readOutcome(response, {
    counts: {
      web_searches: countAt(toolUsage, 'web_search', 'num_requests') || count('web_searches'),
      storage_searches: count('storage_searches'),
    },
    parts: isEmpty(image) ? [] : [image],
    reference: textAt(response, 'id'),
    unpriced: [...fees.filter((fee) => !counted.includes(fee)), ...unknownQuantities(toolUsage, KNOWN_TOOL_USAGE)],
  });
}

class Events extends Stream {
  protected override readonly countsOutput = true;

  override add(event: Json): Role {
    if (this.done) return 'pass';
    const type = textAt(event, 'type');
    const response = objectAt(event, 'response');
    if (isSet(response)) this.response = response;
    if (type !== 'response.audio.delta') this.count(event.delta);
    if (LAST_EVENTS.includes(type)) this.accept();
    if (type === 'error' || type === 'response.failed' || isSet(event.error)) {
      this.fail([event.error, this.response.error].find(isSet) ?? event);
    }
    if (LAST_EVENTS.includes(type)) this.finish();
    this.done ||= LAST_EVENTS.includes(type);
    this.generating ||= !PREAMBLE.includes(type);
    return 'pass';
  }
}

export const RESPONSES: Format = {
  describe,
  converse,
  read,
  Stream: Events,
  retrieval: /\/responses\/([^/]+)(?:\/cancel)?\/?$/,
};
