/** Bedrock's Converse and ConverseStream. */

import { type Billed, isEmpty, type Variant } from '../usage.js';
import { type Conversation, type Format, priceVariant, type Role, type Shape, Stream } from './base.js';
import { callPart, conversation, type Message, textPart } from './conversations.js';
import { anyOf, at, countAt, isSet, type Json, objectAt, objectsAt, sum, textAt, unknownQuantities } from './fields.js';

const KNOWN = anyOf(/(input|output|total)Tokens|cache(Read|Write)InputToken(s|Count)|cacheDetails/);

function describe(body: Json): Shape {
  const blocks = objectsAt(body, 'messages').flatMap((message) => objectsAt(message, 'content'));
  const extra = objectAt(body, 'additionalModelRequestFields');
  const tools = objectsAt(body, 'toolConfig', 'tools');
  const hosted = tools.filter((tool) => 'systemTool' in tool).map((tool) => textAt(tool, 'systemTool', 'name'));
  return {
    outputLimit: Math.max(countAt(body, 'inferenceConfig', 'maxTokens'), countAt(extra, 'max_tokens')) || undefined,
    media: mediaIn(blocks),
    opaque: [hosted, extra.tools].some(isSet) || 'promptVariables' in body,
    instructed: [tools, body.outputConfig].some(isSet),
    variant: variantOf(body),
    unreported: isSet(body.guardrailConfig) ? [...hosted, 'guardrailConfig'] : hosted,
  };
}

function mediaIn(blocks: Json[]): unknown[] {
  return blocks.flatMap((block) => [
    ...['image', 'document', 'video', 'audio'].filter((kind) => kind in block).map((kind) => block[kind]),
    ...mediaIn(objectsAt(block, 'toolResult', 'content')),
  ]);
}

function variantOf(body: Json): Variant {
  return priceVariant({
    service_tier: at(body, 'serviceTier', 'type'),
    speed: at(body, 'performanceConfig', 'latency'),
  });
}

/** The variables of a stored prompt can hold the user's words. */
function converse(body: Json): Conversation {
  const tools = objectsAt(body, 'toolConfig', 'tools');
  return conversation(body, {
    messages: objectsAt(body, 'messages'),
    read: messageOf,
    tools: tools.map((tool) => textAt(tool, 'toolSpec', 'name') || textAt(tool, 'systemTool', 'name')),
    structured: isSet(objectAt(body, 'outputConfig', 'textFormat')),
    stored: ['promptVariables'],
  });
}

function messageOf(message: Json): Message {
  return { role: textAt(message, 'role'), content: objectsAt(message, 'content').flatMap(saidIn) };
}

function saidIn(block: Json): Json[] {
  if ('toolResult' in block || 'reasoningContent' in block || 'cachePoint' in block) return [];
  if ('toolUse' in block) return callPart(at(block, 'toolUse', 'name'), at(block, 'toolUse', 'input'));
  return 'text' in block ? textPart(block.text) : [{ block }];
}

/** Reads a response, or the metadata event of a stream. */
function read(response: Json): Billed | undefined {
  const reported = objectAt(response, 'usage');
  const cached = countAt(reported, 'cacheReadInputTokens');
  const written = countAt(reported, 'cacheWriteInputTokens');
  const long = objectsAt(reported, 'cacheDetails').filter(({ ttl }) => ttl === '1h');
  const counts = {
    input_tokens: countAt(reported, 'inputTokens') + cached + written,
    output_tokens: countAt(reported, 'outputTokens'),
    cache_read_tokens: cached,
    cache_write_tokens: written,
    cache_write_1h_tokens: Math.min(written, sum(long.map((each) => countAt(each, 'inputTokens')))),
  };
  const usage = { counts, variant: variantOf(response), unpriced: unknownQuantities(reported, KNOWN) };
  return isEmpty(usage) ? undefined : { kind: 'billed', usage };
}

class Events extends Stream {
  protected override readonly countsOutput = true;

  override add(event: Json): Role {
    const { type, delta } = event;
    if (type === 'error') this.fail(event.error);
    else if (delta) this.count(at(delta, 'text'), at(delta, 'reasoningContent', 'text'), at(delta, 'toolUse', 'input'));
    else if (type === 'metadata' && isSet(event.usage)) {
      this.response = event;
      this.accept();
      this.done = true;
    } else if (type === 'messageStop') this.finish();
    this.generating ||= type !== 'messageStart';
    return type === 'messageStop' && !this.done ? 'wait' : 'pass';
  }
}

export const CONVERSE: Format = { describe, converse, read, Stream: Events };
