/** Anthropic's messages, also through Bedrock's InvokeModel and Vertex's rawPredict. */

import { type Billed, type Counts, isEmpty, type Usage } from '../usage.js';
import { type Conversation, type Format, opaqueBlocks, priceVariant, type Role, type Shape, Stream } from './base.js';
import { conversation, type Message, partsOf, toolName } from './conversations.js';
import {
  anyOf,
  countAt,
  hasAny,
  isSet,
  type Json,
  objectAt,
  objectsAt,
  sum,
  textAt,
  unknownQuantities,
} from './fields.js';
import { reportedCost } from './openai-usage.js';

// The caller runs these tools, or they cost only their tokens. A tool's type ends with the date of its version.
const NO_FEE = anyOf(
  /(|custom|bash|text_editor|memory|computer|web_fetch|advisor|tool_search_tool_\w+?|(mcp|computer|browser)_toolset|wait)(_\d{8})?/,
);
const KNOWN = anyOf(
  /(input|output|total|cache_read_input|cache_creation_input)_tokens|cache_creation\.ephemeral_(5m|1h)_input_tokens/,
  /output_tokens_details|server_tool_use\.web_(search|fetch)_requests|iterations|cost(_details)?/,
);
const STORED_CONTEXT = ['container', 'mcp_servers', 'context_management', 'fallbacks'];

function describe(body: Json): Shape {
  const { media, stored } = opaqueBlocks(body.messages, body.system);
  const tools = objectsAt(body, 'tools');
  const kinds = tools.map((tool) => textAt(tool, 'type'));
  const fallbacks = objectsAt(body, 'fallbacks');
  const searches = tools.filter((tool) => textAt(tool, 'type').startsWith('web_search'));
  return {
    outputLimit: Math.max(...[body, ...fallbacks].map((each) => countAt(each, 'max_tokens'))) || undefined,
    media,
    opaque: stored || hasAny(body, STORED_CONTEXT) || kinds.some((kind) => kind !== '' && kind !== 'custom'),
    instructed: [body.tools, body.output_config, body.output_format].some(isSet),
    variant: priceVariant(body),
    tools: kinds.flatMap(feesOf),
    toolModels: tools.filter((tool) => textAt(tool, 'type').startsWith('advisor')).map((tool) => textAt(tool, 'model')),
    searches: sum(searches.map((tool) => countAt(tool, 'max_uses'))) || undefined,
    fallbacks: fallbacks.map((each) => textAt(each, 'model')),
    continues: textAt(body, 'thread', 'previous_message_id'),
  };
}

function feesOf(tool: string): string[] {
  if (tool.startsWith('web_search')) return ['web_searches'];
  return NO_FEE.test(tool) ? [] : [tool];
}

function converse(body: Json): Conversation {
  return conversation(body, {
    messages: objectsAt(body, 'messages'),
    read: messageOf,
    tools: objectsAt(body, 'tools').map(toolName),
    structured: [objectAt(body, 'output_config', 'format'), objectAt(body, 'output_format')].some(isSet),
  });
}

function messageOf(message: Json): Message {
  return { role: textAt(message, 'role'), content: partsOf(message.content) };
}

/** The counts of a response cover the iterations of the model that answered, and no others. */
function read(response: Json): Billed | undefined {
  const reported = objectAt(response, 'usage');
  const iterations = objectsAt(reported, 'iterations');
  const used = objectsAt(response, 'content').filter(({ type }) => type === 'server_tool_use');
  const unpriced = used.flatMap((block) => feesOf(textAt(block, 'name'))).filter((fee) => fee !== 'web_searches');
  const parts: Usage[] = [];
  const fallback = textAt(
    iterations.find(({ type }) => type === 'fallback_message'),
    'model',
  );
  for (const each of iterations) {
    const kind = textAt(each, 'type');
    const own = textAt(each, 'model');
    if (kind === 'fallback_message' || (kind === 'message' && (!fallback || ['', fallback].includes(own)))) continue;
    parts.push({ counts: tokensOf(each), model: own || undefined });
    // A model that declined, for example, is not always billed.
    if (kind !== 'compaction' && kind !== 'advisor_message') unpriced.push(`iterations.${kind}`);
  }
  const usage = {
    counts: { ...tokensOf(reported), web_searches: countAt(reported, 'server_tool_use', 'web_search_requests') },
    model: fallback || textAt(response, 'model') || undefined,
    variant: priceVariant(response, reported),
    parts,
    unpriced: [...unpriced, ...unknownQuantities(reported, KNOWN)],
    reference: textAt(response, 'id'),
  };
  return isEmpty(usage) ? undefined : { kind: 'billed', usage, cost: reportedCost(reported) };
}

function tokensOf(usage: Json): Counts {
  const cached = countAt(usage, 'cache_read_input_tokens');
  const written = countAt(usage, 'cache_creation_input_tokens');
  return {
    input_tokens: countAt(usage, 'input_tokens') + cached + written,
    output_tokens: countAt(usage, 'output_tokens'),
    cache_read_tokens: cached,
    cache_write_tokens: written,
    cache_write_1h_tokens: Math.min(written, countAt(usage, 'cache_creation', 'ephemeral_1h_input_tokens')),
  };
}

class Events extends Stream {
  protected override readonly countsOutput = true;

  override add(event: Json): Role {
    if (this.done) return 'pass';
    const { type } = event;
    const block = objectAt(event, 'content_block');
    const delta = objectAt(event, 'delta');
    if (type === 'message_start') this.response = objectAt(event, 'message');
    else if (type === 'content_block_delta') this.count(delta.text, delta.thinking, delta.partial_json);
    else if (block.type === 'server_tool_use') this.response.content = [...objectsAt(this.response, 'content'), block];
    else if (type === 'message_delta') this.#update(objectAt(event, 'usage'));
    else if (type === 'error' || isSet(event.error)) this.fail(isSet(event.error) ? event.error : event);
    if (type === 'message_stop' || (type === 'message_delta' && isSet(delta.stop_reason))) this.finish();
    this.done ||= type === 'message_stop';
    this.generating ||= type !== 'message_start' && type !== 'ping';
    return 'pass';
  }

  /** Some compatible servers send 0 for "unchanged". With iterations, a 0 moves the count to one of them. */
  #update(usage: Json): void {
    const changes = Object.entries(usage).filter(
      ([, value]) => isSet(value) || (value === 0 && isSet(usage.iterations)),
    );
    this.response.usage = { ...objectAt(this.response, 'usage'), ...Object.fromEntries(changes) };
    if (changes.length > 0) this.accept();
  }
}

export const MESSAGES: Format = { describe, converse, read, Stream: Events };
