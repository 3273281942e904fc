/**
 * Recognizes the requests that are known to cost money, among those that the meter does not understand.
 *
 * A meter with a budget refuses these, and only warns of other unknown requests. Batches are not among them, because a
 * program reserves their cost itself. Neither is Ollama's API, which is usually local.
 * `sdk/fixtures/llm_paid.json` specifies this module for both SDKs.
 */

import { paidEndpoint } from './requests.js';

const PAID = [
  /\/(images\/(generations|edits|variations)|audio\/(speech|transcriptions|translations))\/?$/,
  /\/(videos(\/(generations|edits|extensions|[^/]+\/remix))?|ocr|rerank|fine_tuning\/jobs)\/?$/,
  /\/(threads(\/[^/]+)?\/runs|submit_tool_outputs|realtime\/calls|live\/sessions|(agents|v1)\/sessions\/[^/]+\/events)\/?$/,
  /\/(ai\/[a-z]+-model|v[12]\/(chat|generate|embed)|model\/.+\/invoke(-with-[a-z-]+)?|async-invoke)\/?$/,
  /:(predict|predictLongRunning|rawPredict|streamRawPredict)$|mistral.*\/conversations(\/|$)/,
];
const PAID_HOST = /^(ai-gateway\.vercel\.sh|api\.cohere\.(com|ai))$/;
const MODEL_SOCKET = /\/v1\/(responses|realtime)\/?$|BidiGenerate/;

/** Returns whether a POST to a provider is known to cost money. */
export function isPaidPost(host: string, path: string): boolean {
  return PAID.some((pattern) => pattern.test(host + path)) && paidEndpoint(host, path) !== undefined;
}

/** Returns whether a server that `instrument` does not cover is known to bill its model calls. */
export function isPaidHost(host: string): boolean {
  return PAID_HOST.test(host);
}

/** Returns whether a WebSocket leads to a model, whatever its server. */
export function isModelSocket(path: string): boolean {
  return MODEL_SOCKET.test(path);
}
