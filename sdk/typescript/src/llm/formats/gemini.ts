/** Gemini's generateContent, on its own API and on Vertex. */

import type { Billed, Counts, Medium } from '../usage.js';
import { type Conversation, type Format, priceVariant, type Role, type Shape, Stream } from './base.js';
import { blockPart, callPart, conversation, listed, type Message, textPart } from './conversations.js';
import {
  anyOf,
  at,
  countAt,
  isSet,
  type Json,
  objectAt,
  objectsAt,
  pick,
  sum,
  textAt,
  unknownQuantities,
} from './fields.js';

const SEARCH_TOOLS = ['googleSearch', 'googleSearchRetrieval'];
const NO_FEE = ['functionDeclarations', 'codeExecution', 'urlContext', 'computerUse', 'fileSearch', 'mcpServers'];
const SCHEMAS = ['responseSchema', 'responseJsonSchema', 'responseFormat'];
const KNOWN = anyOf(
  /(prompt|candidates|thoughts|toolUsePrompt|cachedContent|total)TokenCount/,
  /(prompt|candidates|toolUsePrompt|cache)Tokens?Details|trafficType|serviceTier/,
);
// Google's older clients ask for enums as numbers. A document is billed as images.
const MODALITIES: [Medium, unknown[]][] = [
  ['image', ['IMAGE', 2, 'DOCUMENT', 5]],
  ['video', ['VIDEO', 3]],
  ['audio', ['AUDIO', 4]],
];
const FEE_PER_PROMPT = /^gemini-[12]\b/; // later models have a fee per query

/** Returns the fields of an object by their names in camel case. Requests may also use snake case. */
function fieldsOf(value: unknown): Json {
  const camelCase = (name: string): string => name.replace(/_(.)/g, (_, letter: string) => letter.toUpperCase());
  const fields = Object.entries(objectAt(value)).filter(([, each]) => each !== null);
  return Object.fromEntries(fields.map(([name, each]) => [camelCase(name), each]));
}

/** Returns the objects of a repeated field, which a request may also give as one object. */
function eachOf(value: unknown): Json[] {
  return objectsAt([value].flat()).map(fieldsOf);
}

function partsIn(contents: unknown): Json[] {
  return eachOf(contents).flatMap(({ parts }) => eachOf(parts));
}

/** Returns the files in a list of contents. */
export function mediaIn(contents: unknown): unknown[] {
  return partsIn(contents).flatMap(({ inlineData, fileData, functionResponse }) => [
    ...[inlineData, fileData].filter((each) => each !== undefined),
    ...mediaIn(functionResponse),
  ]);
}

function describe(request: Json): Shape {
  const body = fieldsOf(request);
  const config = fieldsOf(body.generationConfig);
  const tools = eachOf(body.tools).flatMap(Object.keys);
  const thoughts = partsIn(body.contents).some((part) => 'thoughtSignature' in part);
  return {
    outputLimit: countAt(config, 'maxOutputTokens') || undefined,
    choices: Math.max(1, countAt(config, 'candidateCount')),
    media: [...mediaIn(body.contents), ...mediaIn(body.systemInstruction)],
    opaque: thoughts || 'cachedContent' in body || tools.some((name) => name !== 'functionDeclarations'),
    instructed: tools.length > 0 || SCHEMAS.some((name) => name in config),
    variant: priceVariant({ service_tier: body.serviceTier }),
    tools: tools.filter((name) => SEARCH_TOOLS.includes(name)).map(() => 'web_searches'),
    unreported: tools.filter((name) => !SEARCH_TOOLS.includes(name) && !NO_FEE.includes(name)),
    continues: textAt(body, 'continuationToken'),
  };
}

function converse(request: Json): Conversation {
  const body = fieldsOf(request);
  const config = fieldsOf(body.generationConfig);
  const tools = eachOf(body.tools);
  const functions = tools.flatMap((tool) => eachOf(tool.functionDeclarations)).map((each) => textAt(each, 'name'));
  return conversation(body, {
    messages: listed(body.contents),
    read: messageOf,
    tools: [...functions, ...tools.flatMap(Object.keys).filter((name) => name !== 'functionDeclarations')],
    structured: SCHEMAS.some((name) => name in config) || config.responseMimeType === 'application/json',
    stored: ['cachedContent'],
  });
}

function messageOf(item: unknown): Message {
  const content = fieldsOf(item);
  return { role: textAt(content, 'role') || 'user', content: eachOf(content.parts).flatMap(saidIn) };
}

function saidIn(part: Json): Json[] {
  if (part.thought === true || 'functionResponse' in part || 'codeExecutionResult' in part) return [];
  if ('functionCall' in part) return callPart(at(part, 'functionCall', 'name'), at(part, 'functionCall', 'args'));
  return 'text' in part ? textPart(part.text) : blockPart(part, ['thoughtSignature']);
}

/** Returns the number of fees for a call's search queries. */
export function billedSearches(model: string, queries: number): number {
  return FEE_PER_PROMPT.test(model) ? Math.min(queries, 1) : queries;
}

/** Sets the input, cached and output tokens of one medium. */
export function setMedium(counts: Counts, medium: Medium, given: number, cached: number, made: number): void {
  counts[`input_${medium}_tokens`] = Math.max(given, cached);
  counts[`cache_${medium}_read_tokens`] = cached;
  counts[`output_${medium}_tokens`] = made;
}

/** Thoughts are output, and the results of the provider's tools are input. */
function read(response: Json): Billed | undefined {
  const reported = objectAt(response, 'usageMetadata');
  const inputs = countAt(reported, 'promptTokenCount') + countAt(reported, 'toolUsePromptTokenCount');
  const outputs = countAt(reported, 'candidatesTokenCount') + countAt(reported, 'thoughtsTokenCount');
  if (inputs + outputs === 0) return undefined;
  const model = textAt(response, 'modelVersion').replace(/^models\//, '');
  const tier = textAt(reported, 'serviceTier') || textAt(reported, 'trafficType').replace(/^ON_DEMAND_/, '');
  const counts: Counts = {
    input_tokens: inputs,
    output_tokens: Math.max(outputs, countAt(reported, 'totalTokenCount') - inputs),
    cache_read_tokens: Math.min(inputs, countAt(reported, 'cachedContentTokenCount')),
    web_searches: billedSearches(model, countQueries(response)),
  };
  for (const [medium, modalities] of MODALITIES) {
    const tokensIn = (...names: string[]): number => {
      const details = names.flatMap((name) => objectsAt(reported, name));
      return sum(details.map((each) => (modalities.includes(each.modality) ? countAt(each, 'tokenCount') : 0)));
    };
    const given = tokensIn('promptTokensDetails', 'promptTokenDetails', 'toolUsePromptTokensDetails');
    setMedium(counts, medium, given, tokensIn('cacheTokensDetails'), tokensIn('candidatesTokensDetails'));
  }
  const variant = priceVariant({ service_tier: tier });
  const unpriced = unknownQuantities(reported, KNOWN);
  const continuations = objectsAt(response, 'candidates').map((each) => textAt(each, 'continuationToken'));
  const reference = continuations.find(Boolean);
  return { kind: 'billed', usage: { counts, model: model || undefined, variant, unpriced, reference } };
}

function countQueries(response: Json): number {
  const distinct = (name: string): number => {
    const queries = objectsAt(response, 'candidates').flatMap((each) => at(each, 'groundingMetadata', name));
    return new Set(queries.filter((query) => typeof query === 'string' && query !== '')).size;
  };
  return distinct('webSearchQueries') + distinct('imageSearchQueries');
}

/** Chunks have running totals, and no event marks the end. */
class Chunks extends Stream {
  protected override readonly countsOutput = true;

  override add(event: Json): Role {
    if (isSet(event.error)) {
      this.fail(event.error);
      return 'pass';
    }
    Object.assign(this.response, pick(event, ['modelVersion', 'usageMetadata']));
    const candidates = objectsAt(event, 'candidates');
    for (const candidate of candidates) {
      this.generating = true;
      for (const part of objectsAt(candidate, 'content', 'parts')) this.count(part.text);
      if (isSet(candidate.groundingMetadata) || isSet(candidate.continuationToken)) {
        this.response.candidates = [...objectsAt(this.response, 'candidates'), candidate];
      }
    }
    if (this.choicesFinished(candidates, 'finishReason') || isSet(at(event, 'promptFeedback', 'blockReason'))) {
      this.accept();
      this.finish();
    }
    return 'pass';
  }
}

export const GEMINI: Format = { describe, converse, read, Stream: Chunks };
