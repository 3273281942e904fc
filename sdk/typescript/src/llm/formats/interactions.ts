/** Gemini's interactions, with a model or an agent. */

import type { Billed, Counts, Medium } from '../usage.js';
import { type Conversation, type Format, priceVariant, type Role, type Shape, Stream } from './base.js';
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
  pick,
  sum,
  textAt,
  unknownQuantities,
} from './fields.js';
import { billedSearches, setMedium } from './gemini.js';

// The caller runs these tools, or they cost only their tokens.
const NO_FEE = [
  'function',
  'code_execution',
  'url_context',
  'computer_use',
  'file_search',
  'mcp_server',
  'tool_search',
];
const SEARCH = 'google_search';
const SEARCH_CALL = 'google_search_call';
const STORED_CONTEXT = ['cached_content', 'continuation_token', 'agent', 'environment'];
const RUNNING = ['queued', 'in_progress'];
const ROLES = new Map([
  ['user_input', 'user'],
  ['model_output', 'model'],
]);
const KEPT = ['id', 'model', 'agent', 'service_tier', 'steps', 'usage'];
// A document is billed as images.
const MODALITIES: [Medium, string[]][] = [
  ['image', ['image', 'document']],
  ['video', ['video']],
  ['audio', ['audio']],
];
const MEDIA = MODALITIES.flatMap(([, modalities]) => modalities);
const KNOWN = anyOf(
  /total_((input|output|thought|cached|tool_use)_)?tokens|initial_input_tokens|grounding_tool_count/,
  /(input|output|cached|tool_use)_tokens_by_modality/,
);

/** Returns the model that a request or response names, or else its agent. */
export function modelOf(interaction: Json): string {
  return textAt(interaction, 'model').replace(/^models\//, '') || textAt(interaction, 'agent');
}

function hasUnknownFee(tool: string): boolean {
  return tool !== SEARCH && !NO_FEE.includes(tool);
}

/** An agent chooses its own models and tools. */
function describe(body: Json): Shape {
  const blocks = blocksIn(body.input);
  const tools = objectsAt(body, 'tools');
  const kinds = tools.map((tool) => textAt(tool, 'type'));
  const unreported = kinds.filter(hasUnknownFee);
  if (tools.flatMap((tool) => tool.search_types).includes('enterprise_web_search'))
    unreported.push('enterprise_web_search');
  if (textAt(body, 'agent')) unreported.push('agent');
  const thoughts = blocks.some((block) => textAt(block, 'signature'));
  return {
    outputLimit: countAt(body, 'generation_config', 'max_output_tokens') || undefined,
    media: blocks.filter((block) => MEDIA.includes(textAt(block, 'type'))),
    opaque: thoughts || hasAny(body, STORED_CONTEXT) || kinds.some((kind) => kind !== 'function'),
    instructed: [tools, body.response_format].some(isSet),
    variant: priceVariant(body),
    continues: textAt(body, 'previous_interaction_id'),
    tools: kinds.filter((kind) => kind === SEARCH).map(() => 'web_searches'),
    unreported,
  };
}

/** Returns the steps and contents of an input, at any depth. */
function blocksIn(value: unknown): Json[] {
  return objectsAt([value].flat()).flatMap((block) => [block, ...blocksIn(block.content ?? block.result)]);
}

function converse(body: Json): Conversation {
  return conversation(body, {
    messages: listed(at(body, 'input')),
    read: messageOf,
    tools: objectsAt(body, 'tools').map(toolName),
    structured: objectsAt(listed(at(body, 'response_format'))).length > 0,
    previous: 'previous_interaction_id',
    stored: ['cached_content', 'continuation_token'],
  });
}

/** Reads a turn, a step or a content block. */
function messageOf(item: unknown): Message {
  const type = textAt(item, 'type');
  const role = textAt(item, 'role') || ROLES.get(type);
  if (role) return { role, content: partsOf(at(item, 'content')) };
  return { role: type.endsWith('_call') ? 'model' : 'user', content: partsOf(item) };
}

/** Reads an interaction that has ended. Thoughts are output, and the results of the provider's tools are input. */
function read(response: Json): Billed | undefined {
  const reported = objectAt(response, 'usage');
  const inputs = countAt(reported, 'total_input_tokens') + countAt(reported, 'total_tool_use_tokens');
  const outputs = countAt(reported, 'total_output_tokens') + countAt(reported, 'total_thought_tokens');
  if (inputs + outputs === 0 || RUNNING.includes(textAt(response, 'status'))) return undefined;
  const model = modelOf(response);
  const grounding = objectsAt(reported, 'grounding_tool_count').filter((each) => countAt(each, 'count'));
  const searches = grounding.filter(({ type }) => type === SEARCH);
  const queries = sum(searches.map((each) => countAt(each, 'count'))) || countQueries(response);
  const counts: Counts = {
    input_tokens: inputs,
    output_tokens: Math.max(outputs, countAt(reported, 'total_tokens') - inputs),
    cache_read_tokens: Math.min(inputs, countAt(reported, 'total_cached_tokens')),
    web_searches: billedSearches(model, queries),
  };
  for (const [medium, modalities] of MODALITIES) {
    const tokensIn = (...kinds: string[]): number => {
      const details = kinds.flatMap((kind) => objectsAt(reported, `${kind}_tokens_by_modality`));
      return sum(details.map((each) => (modalities.includes(textAt(each, 'modality')) ? countAt(each, 'tokens') : 0)));
    };
    setMedium(counts, medium, tokensIn('input', 'tool_use'), tokensIn('cached'), tokensIn('output'));
  }
  const tools = grounding.map((each) => textAt(each, 'type')).filter(hasUnknownFee);
  const unpriced = [...tools, ...unknownQuantities(reported, KNOWN)];
  const reference = textAt(response, 'id');
  const usage = { counts, model: model || undefined, variant: priceVariant(response), unpriced, reference };
  return { kind: 'billed', usage };
}

/** Counts the distinct queries of each kind of search. If the calls show none, there was at least one. */
function countQueries(response: Json): number {
  const calls = objectsAt(response, 'steps').filter(({ type }) => type === SEARCH_CALL);
  const distinct = (images: boolean): number => {
    const ofKind = calls.filter((call) => (call.search_type === 'image_search') === images);
    const queries = ofKind
      .map((call) => at(call, 'arguments', 'queries'))
      .filter(Array.isArray)
      .flat();
    return new Set(queries.filter((query) => typeof query === 'string' && query !== '')).size;
  };
  return distinct(false) + distinct(true) || Math.min(calls.length, 1);
}

/** The last event may omit the model and the steps, so they are kept from earlier ones. */
class Events extends Stream {
  protected override readonly countsOutput = true;

  override add(event: Json): Role {
    if (this.done) return 'pass';
    const type = textAt(event, 'event_type');
    if (type === 'error' || isSet(event.error)) {
      this.fail(isSet(event.error) ? event.error : event);
    } else if (type.startsWith('step.')) {
      this.generating = true;
      const delta = objectAt(event, 'delta');
      const running = objectAt(event, 'metadata', 'total_usage');
      this.count(delta.text, delta.arguments, at(delta, 'content', 'text'));
      this.#addSearch(objectAt(event, 'step'), delta);
      if (isSet(running)) this.response.usage = running;
    } else if (type.startsWith('interaction.')) {
      this.done = type === 'interaction.completed';
      // A status update has its fields at the top.
      const changes = isSet(event.interaction) ? objectAt(event, 'interaction') : event;
      Object.assign(this.response, pick(changes, KEPT));
      this.failed ||= changes.status === 'failed';
      if (this.done) this.finish();
      if (isSet(changes.usage) && !RUNNING.includes(textAt(changes, 'status'))) this.accept();
    }
    return 'pass';
  }

  /** A search starts as a step, and its queries follow in deltas. */
  #addSearch(step: Json, delta: Json): void {
    if (step.type !== SEARCH_CALL && delta.type !== SEARCH_CALL) return;
    const steps = objectsAt(this.response, 'steps');
    this.response.steps = [...steps, isSet(step) ? step : { ...steps.at(-1), ...delta }];
  }
}

export const INTERACTIONS: Format = {
  describe,
  converse,
  read,
  Stream: Events,
  retrieval: /\/interactions\/([^/]+)(?:\/cancel)?\/?$/,
};
