/** The embeddings of OpenAI, and those of Gemini's API and Vertex. */

import { type Format, opaqueBlocks, Stream } from './base.js';
import { countAt, objectAt, objectsAt, sum } from './fields.js';
import { GEMINI, mediaIn } from './gemini.js';
import { readOutcome } from './openai-usage.js';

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
