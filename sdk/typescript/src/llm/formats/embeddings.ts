/** The embeddings of OpenAI, and those of Gemini's API and Vertex. */

import { type Format, opaqueBlocks, Stream } from './base.js';
import { listed } from './conversations.js';
import { countAt, type Json, objectAt, objectsAt, sum, textAt } from './fields.js';
import { GEMINI, mediaIn } from './gemini.js';
import { readOutcome } from './openai-usage.js';

const DIMENSIONS = new Map([
  ['text-embedding-3-small', 1536],
  ['text-embedding-ada-002', 1536],
  ['text-embedding-3-large', 3072],
]);
const DIMENSIONS_MAX = 4096; // of the other common models
const DIMENSION_FIELDS = ['dimensions', 'output_dimension', 'outputDimensionality', 'output_dimensionality'];

/** Returns how many numbers all the vectors of a response can have. */
export function countNumbers(body: Json): number {
  const requests = objectsAt(body, 'requests');
  const inputs = [listed(body.input), requests, objectsAt(body, 'instances')].find(({ length }) => length > 0);
  const vectors = inputs && typeof inputs[0] !== 'number' ? inputs.length : 1; // numbers are the tokens of one input
  const settings = [body, body.parameters, requests[0]];
  const asked = Math.max(...settings.flatMap((each) => DIMENSION_FIELDS.map((name) => countAt(each, name))));
  return vectors * (asked || (DIMENSIONS.get(textAt(body, 'model').split('/').at(-1)!) ?? DIMENSIONS_MAX));
}

const converse: Format['converse'] = (body) => ({ said: body, tools: [], structured: false });

export const OPENAI_EMBEDDINGS: Format = {
  describe: (body) => ({ outputLimit: 0, media: opaqueBlocks(body.input, body.messages).media }),
  converse,
  read(response) {
    const usage = objectAt(response, 'usage');
    // Some servers report only a total.
    const inputs = Math.max(...['prompt_tokens', 'input_tokens', 'total_tokens'].map((name) => countAt(usage, name)));
    return readOutcome({ ...response, usage: { ...usage, prompt_tokens: inputs } });
  },
  Stream,
};

export const GEMINI_EMBEDDINGS: Format = {
  describe(body) {
    const contents = [body, ...objectsAt(body, 'requests')].map(({ content }) => content);
    const media = objectsAt(body, 'instances').flatMap(({ image, video }) => [image, video]);
    return { outputLimit: 0, media: [...mediaIn(contents), ...media.filter((each) => each !== undefined)] };
  },
  converse,
  read(response) {
    const predictions = objectsAt(response, 'predictions');
    const tokens = sum(predictions.map((each) => countAt(each, 'embeddings', 'statistics', 'token_count')));
    if (tokens === 0) return GEMINI.read(response);
    return { kind: 'billed', usage: { counts: { input_tokens: tokens, output_tokens: 0 } } };
  },
  Stream,
};
