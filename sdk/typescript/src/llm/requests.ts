/** Recognizes a provider request, and measures it without a tokenizer. */

import { unescape } from 'node:querystring';
import { contextTokens } from './estimates.js';
import { BYTES_PER_TOKEN, priceVariant } from './formats/base.js';
import { at, isObject, type Json, objectAt, parse, sum, textAt } from './formats/fields.js';
import { FORMATS } from './formats/index.js';
import { modelOf } from './formats/interactions.js';
import type { Api, Demand } from './usage.js';

const TEMPLATE_TOKENS = 256; // the most that a chat template adds, beyond what the JSON syntax of each message covers
const TOOL_PROMPT_TOKENS = 1024; // the most that a provider's instructions for tools or structured output add

const CACHE_SETTING = /cache|caching/i;
const INVOKE = /\/model\/(.+)\/invoke(?:-with-response-stream)?\/?$/;
/** The end of a path, its API, and its cloud. A group in the path is the model. */
const ROUTES: [RegExp, Api, string?][] = [
  [/\/completions\/?$/, 'chat'],
  [/\/responses(?:\/compact)?\/?$/, 'responses'],
  [/\/embeddings\/?$/, 'embeddings'],
  [/\/messages\/?$/, 'messages'],
  [/\/model\/(.+)\/converse(?:-stream)?\/?$/, 'converse', 'aws'],
  [INVOKE, 'messages', 'aws'],
  [/\/publishers\/anthropic\/models\/([^/]+):(?:rawPredict|streamRawPredict)\/?$/, 'messages', 'google'],
  [/\/([^/]+):(?:generateContent|streamGenerateContent)\/?$/, 'gemini', 'google'],
  [/\/([^/]+):(?:embedContent|batchEmbedContents)\/?$/, 'gemini_embeddings', 'google'],
  [/\/interactions\/?$/, 'interactions', 'google'],
  [/\/models\/([^/]*embedding[^/]*):predict\/?$/, 'gemini_embeddings', 'google'],
];
const HARMLESS =
  /(\/(count_tokens|input_tokens|tokenize|moderations|token|traces\/ingest|count-tokens(:rawPredict)?)|:countTokens|:computeTokens)$/;
const FREE = [
  HARMLESS,
  /(\/(cancel|threads|threads\/[^/]+\/messages)|:cancel)$/,
  // A deployment or a gateway's prefix can have one of these names.
  /\/(files|uploads|conversations|assistants|vector_stores)(?!.*\/(completions|responses|compact|embeddings|interactions|v1\/messages)\/?$|.*\/models?\/)(\/|$)/,
];
// The meter does not understand these model APIs. Those of Vercel's gateway, images, audio and Bedrock's batches have
// paths that no other service has, unlike those of Ollama and Cohere.
const UNMISTAKABLY_FOREIGN =
  /\/(ai\/(language|embedding|image|video|reranking)-model|v1\/images\/(generations|edits)|v1\/audio\/(speech|transcriptions|translations)|model-invocation-job)\/?$/;
const FOREIGN = /\/(api\/(chat|generate|embed)|v[12]\/(chat|generate|embed|rerank))\/?$/;
const UNMISTAKABLE = /\/(chat\/completions|v1\/(responses|embeddings))\/?$/;
const MISTRAL_CONVERSATION = /mistral.*\/conversations(\/|$)/; // which runs a model, unlike OpenAI's
const ID = /(?<=\/)(?=[^/]*[0-9])[^/:]{12,}/g;
const DEPLOYMENT = /\/deployments\/([^/]+)\//;
const MODEL_ARN = /^arn:[^/]*:(foundation-model|inference-profile)\//;
const INPUT_FIELDS = ['messages', 'input', 'prompt', 'contents', 'content', 'requests', 'instances'];
const FOREIGN_INPUT_FIELDS = [...INPUT_FIELDS, 'message', 'texts', 'query'];
const TIER_HEADERS = ['x-vertex-ai-llm-shared-request-type', 'x-amzn-bedrock-service-tier'];

// These requests are known to cost money, among those that the meter does not understand. A meter with a budget refuses
// them, and only warns of other unknown requests. Ollama's API is not among them, because it is usually local.
// `sdk/fixtures/llm_paid.json` specifies them for both SDKs.
const BATCH =
  /(\/(batches(\/[^/]+\/requests)?|batch\/jobs|batch(Prediction|Inference)Jobs|model-invocation-job)|:(batchGenerateContent|asyncBatchEmbedContent))\/?$/;
const PAID = [
  BATCH,
  /\/(images\/(generations|edits|variations)|audio\/(speech|transcriptions|translations))\/?$/,
  /\/(videos(\/(generations|edits|extensions|[^/]+\/remix))?|ocr|rerank|fine_tuning\/jobs)\/?$/,
  /\/(threads(\/[^/]+)?\/runs|submit_tool_outputs|realtime\/calls|live\/sessions|(agents|v1)\/sessions\/[^/]+\/events)\/?$/,
  /\/(ai\/[a-z]+-model|v[12]\/(chat|generate|embed)|model\/.+\/invoke(-with-[a-z-]+)?|async-invoke)\/?$/,
  /:(predict|predictLongRunning|rawPredict|streamRawPredict)$|mistral.*\/conversations(\/|$)/,
];
const PAID_HOST = /^(ai-gateway\.vercel\.sh|api\.cohere\.(com|ai)|bedrock\.[\w-]+\.amazonaws\.com)$/;
const MODEL_SOCKET = /\/v1\/(responses|realtime)\/?$|BidiGenerate/;

/**
 * Returns the API of a POST to this path, or `undefined` if it is not metered.
 *
 * Bedrock's InvokeModel takes each model's own format, so its API is certain only with the `content` of the body.
 */
export function apiOf(path: string, content?: string): Api | undefined {
  if (content !== undefined && INVOKE.test(path) && !content.includes('"anthropic_version"')) return undefined;
  return isFree(path) ? undefined : route(path).api;
}

function isFree(path: string): boolean {
  return FREE.some((pattern) => pattern.test(path));
}

/** Returns the API, the cloud and the model that a path names. */
function route(path: string): { api?: Api; cloud?: string | undefined; model?: string } {
  for (const [pattern, api, cloud] of ROUTES) {
    const found = pattern.exec(path);
    if (found) return { api, cloud, model: unescape(found[1] ?? '').replace(MODEL_ARN, '') };
  }
  return {};
}

/** Returns whether the body of a POST to this path can show that it calls a model. */
export function mayCallModel(path: string): boolean {
  return apiOf(path) !== undefined || FOREIGN.test(path) || UNMISTAKABLY_FOREIGN.test(path);
}

/**
 * Returns whether a POST to an unknown server calls a model. Other services have paths such as `/messages` too.
 *
 * If the `content` cannot be seen, only a path that no other service has counts.
 */
export function isModelCall(path: string, content: string | undefined): boolean {
  if (apiOf(path) === undefined) return false;
  if (content === undefined) return Boolean(route(path).model) || UNMISTAKABLE.test(path);
  const body = objectAt(parse(content));
  const namesModel = Boolean(route(path).model || DEPLOYMENT.test(path) || textAt(body, 'model'));
  return namesModel && INPUT_FIELDS.some((field) => field in body);
}

/** Returns whether a POST to a provider's server calls a supported API, and not a chat service on that server. */
export function isModelPath(path: string): boolean {
  return apiOf(path) !== undefined && !/(?<!\/v1)\/messages\/?$/.test(path);
}

/** Returns whether a POST calls a model through an API that the meter does not understand. */
export function isForeignCall(path: string, content: string | undefined): boolean {
  if (content === undefined || !FOREIGN.test(path)) return UNMISTAKABLY_FOREIGN.test(path);
  const body = objectAt(parse(content));
  return textAt(body, 'model') !== '' && FOREIGN_INPUT_FIELDS.some((field) => field in body);
}

/** Returns whether a WebSocket leads to a model, whatever its server. */
export function isModelSocket(path: string): boolean {
  return MODEL_SOCKET.test(path);
}

/** Returns an unmetered path without its IDs, or `undefined` if a POST to it is known to be free. */
export function paidEndpoint(host: string, path: string): string | undefined {
  return isFree(path) && !MISTRAL_CONVERSATION.test(host + path) ? undefined : path.replace(ID, '{id}');
}

/** Returns whether a POST to a provider is known to cost money. */
export function isPaidPost(host: string, path: string): boolean {
  return PAID.some((pattern) => pattern.test(host + path)) && paidEndpoint(host, path) !== undefined;
}

/** Returns the remedy for a POST that the meter cannot charge, as a sentence without its full stop. */
export function howToCharge(path: string): string {
  // The cost of a batch is known only long after `meter.call` has ended.
  if (!BATCH.test(path)) return 'Wrap each call in meter.call';
  return (
    "Reserve the batch's cost with scope.budget(name).reserve, and submit it inside " +
    'meter.call(model, submit, { inputTokens: 0, maxOutputTokens: 0 })'
  );
}

/** Returns whether a server that `instrument` does not cover is known to bill its model calls. */
export function isPaidHost(host: string): boolean {
  return PAID_HOST.test(host);
}

/** Returns a request without its IDs, or `undefined` if it is known to change nothing at the provider. */
export function effectOf(method: string, path: string): string | undefined {
  const isSafe = ['GET', 'HEAD', 'OPTIONS'].includes(method) || HARMLESS.test(path);
  return isSafe ? undefined : `${method} ${path.replace(ID, '{id}')}`;
}

/** Returns the demand of a request. `url` has no query, and `content` is the JSON text of `body`. */
export function measure(api: Api, url: string, body: Json, content: string, headers?: Headers): Demand {
  const { media = [], instructed, choices = 1, continues, ...shape } = FORMATS[api].describe(body);
  const { cloud, model } = route(url);
  const textBytes = Math.max(0, Buffer.byteLength(content) - characters(media));
  const added = shape.outputLimit === 0 ? 0 : TEMPLATE_TOKENS + (instructed ? TOOL_PROMPT_TOKENS : 0);
  const tiers = TIER_HEADERS.map((name) => ({ service_tier: headers?.get(name) }));
  const stored = continues ? contextTokens(continues) : 0;
  return {
    ...shape,
    model: model || (api === 'interactions' ? modelOf(body) : textAt(body, 'model')) || (deploymentOf(url) ?? ''),
    inputTokens: Math.ceil(textBytes / BYTES_PER_TOKEN) + (stored ?? 0),
    inputBound: textBytes + added + (stored ?? 0),
    choices,
    opaque: shape.opaque === true || media.length > 0 || stored === undefined,
    files: media.length,
    longCache: content.includes('"1h"') && asksForLongCache(body),
    cache12h: at(body, 'prompt_cache_options', 'ttl') === '12h',
    marksCache: content.includes('"cache_control"') || content.includes('"cachePoint"'),
    variant: { ...priceVariant(...tiers), ...shape.variant },
    api,
    url,
    cloud,
  };
}

/** Returns the name of the Azure deployment that a URL addresses. */
export function deploymentOf(url: string): string | undefined {
  return DEPLOYMENT.exec(url)?.[1];
}

/** Returns whether a cache setting has the value "1h". Providers and gateways differ in its name and position. */
function asksForLongCache(value: unknown, isSetting = false): boolean {
  if (typeof value !== 'object' || value === null) return isSetting && value === '1h';
  return Object.entries(value).some(([name, item]) => asksForLongCache(item, isSetting || CACHE_SETTING.test(name)));
}

function characters(value: unknown): number {
  if (typeof value === 'string') return value.length;
  return typeof value === 'object' && value !== null ? sum(Object.values(value).map(characters)) : 0;
}

/** Returns whether a request has an AWS signature, which covers its body and expires. */
export function isSigned(headers: Headers, url: URL): boolean {
  return headers.get('authorization')?.startsWith('AWS4-') === true || url.searchParams.has('X-Amz-Signature');
}

/** Returns whether a request is for a chat stream, and does not ask for its usage. */
export function lacksStreamUsage(api: Api, body: Json): boolean {
  return api === 'chat' && Boolean(body.stream) && !at(body, 'stream_options', 'include_usage');
}

/** Returns a body that asks for the usage of a chat stream, or `undefined` if the request needs no change. */
export function withStreamUsage(api: Api, body: Json, content: string): string | undefined {
  const options = body.stream_options ?? {};
  if (!lacksStreamUsage(api, body) || !isObject(options)) return undefined;
  if ('stream_options' in body) return JSON.stringify({ ...body, stream_options: { ...options, include_usage: true } });
  return `${content.slice(0, content.lastIndexOf('}'))},"stream_options":{"include_usage":true}}`;
}

/** Returns whether the body of an error blames the field that `withStreamUsage` has added. */
export function rejectsStreamUsage(content: string): boolean {
  return /stream_options|include_usage/.test(content);
}
