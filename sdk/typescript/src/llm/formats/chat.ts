/** OpenAI's chat completions and legacy completions. */

import type { Billed } from '../usage.js';
import { type Conversation, type Format, opaqueBlocks, priceVariant, type Role, type Shape, Stream } from './base.js';
import { callPart, conversation, listed, type Message, partsOf, textPart, toolName } from './conversations.js';
import { at, countAt, hasAny, isSet, type Json, objectAt, objectsAt, pick, textAt } from './fields.js';
import { readOutcome } from './openai-usage.js';

const SEARCH_FIELDS = ['web_search_options', 'search_parameters'];

/** A chat completion does not count the searches and other tools that the provider runs. */
function describe(body: Json): Shape {
  const { media, stored } = opaqueBlocks(body.messages);
  const kinds = objectsAt(body, 'tools').map((tool) => textAt(tool, 'type'));
  const hosted = kinds.filter((kind) => !['', 'function', 'custom'].includes(kind));
  if (hasAny(body, SEARCH_FIELDS) || textAt(body, 'model').includes('-search-')) hosted.push('web_search');
  return {
    outputLimit: Math.max(countAt(body, 'max_tokens'), countAt(body, 'max_completion_tokens')) || undefined,
    choices: Math.max(1, countAt(body, 'n'), countAt(body, 'best_of')) * countPrompts(body.prompt),
    media,
    opaque: stored || [hosted, body.audio, body.plugins, body.context_management].some(isSet),
    instructed: [body.tools, body.functions, body.response_format].some(isSet),
    variant: priceVariant(body),
    unreported: hosted,
    fallbacks: listed(body.models).filter((model) => typeof model === 'string'), // OpenRouter
  };
}

/** Counts the prompts of a legacy completion. An array of numbers is one prompt of tokens. */
function countPrompts(prompt: unknown): number {
  return Array.isArray(prompt) && prompt.length > 0 && typeof prompt[0] !== 'number' ? prompt.length : 1;
}

function converse(body: Json): Conversation {
  return conversation(body, {
    messages: objectsAt(body, 'messages'),
    read: messageOf,
    tools: [...objectsAt(body, 'tools'), ...objectsAt(body, 'functions')].map(toolName),
    structured: !['', 'text'].includes(textAt(body, 'response_format', 'type')),
  });
}

function messageOf(message: Json): Message {
  return { role: textAt(message, 'role'), content: partsIn(message) };
}

function partsIn(message: Json): Json[] {
  const calls = [...listed(message.tool_calls), ...listed(message.function_call)].flatMap((call) => {
    const called = [objectAt(call, 'function'), objectAt(call, 'custom')].find(isSet) ?? objectAt(call);
    return isSet(called.name) ? callPart(called.name, called.arguments ?? called.input) : [{ block: call }];
  });
  return [...partsOf(message.content), ...textPart(message.refusal), ...partsOf(message.audio), ...calls];
}

/** Groq's compound systems list several models, and bill their tools too. */
function read(response: Json): Billed | undefined {
  const isCompound = objectsAt(response, 'usage_breakdown', 'models').length > 0;
  return readOutcome(response, { unpriced: isCompound ? ['usage_breakdown'] : [] });
}

class Chunks extends Stream {
  protected override readonly countsOutput = true;
  #anyFinished = false;

  override add(event: Json): Role {
    const choices = objectsAt(event, 'choices');
    const finishes = choices.some((choice) => choice.finish_reason);
    this.#anyFinished ||= finishes;
    Object.assign(this.response, pick(event, ['model', 'service_tier', 'usage', 'usage_breakdown']));
    if (isSet(event.error)) {
      this.fail(event.error);
      return 'pass';
    }
    this.failed ||= choices.some((choice) => choice.finish_reason === 'error');
    if (this.choicesFinished(choices, 'finish_reason')) this.finish();
    this.generating ||= choices.length > 0;
    for (const choice of choices) {
      const delta = objectAt(choice, 'delta');
      const text = isSet(delta) ? delta.content : choice.text; // some servers repeat a delta in `text`
      this.count(text, delta.reasoning_content || delta.reasoning);
      for (const call of objectsAt(delta, 'tool_calls')) this.count(at(call, 'function', 'arguments'));
    }
    if (!isSet(event.usage)) return finishes ? 'wait' : 'pass';
    // Some servers send running totals.
    if (this.#anyFinished) {
      this.accept();
      this.done ||= choices.length === 0;
    }
    return choices.length > 0 ? 'pass' : 'usage';
  }

  override end(): void {
    if (!this.done) this.accept();
    super.end();
  }
}

export const CHAT: Format = { describe, converse, read, Stream: Chunks };
