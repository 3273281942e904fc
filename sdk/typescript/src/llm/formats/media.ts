/** OpenAI's images, transcriptions and speech. Their requests can be forms, and durable jobs do not record them. */

import { type Api, type Billed, type Counts, NO_TOKENS } from '../usage.js';
import { type Format, type Role, Stream } from './base.js';
import { countAt, type Json, objectAt, objectsAt, sum, textAt } from './fields.js';
import { readOutcome } from './openai-usage.js';

// These bounds are generous, because a response shows its usage only afterwards.
const IMAGE_TOKENS = new Map(Object.entries({ low: 2048, medium: 8192, xhigh: 65_536, max: 65_536 })); // by quality
const OTHER_IMAGE_TOKENS = 32_768;
const INPUT_IMAGE_TOKENS = 8192;
const BYTES_PER_SECOND = 750; // Opus at its lowest rate
const HEARD_TOKENS_PER_SECOND = 20;
const WRITTEN_TOKENS_PER_SECOND = 10;
const SPOKEN_TOKENS_PER_BYTE = 8;

const PATH = /\/(?:images\/(generations|edits)|audio\/(transcriptions|translations|speech))\/?$/;

/** A request whose cost the meter can learn. */
export interface MediaRequest {
  api: Api;
  /** Its JSON body, or the fields of its form that are not files. */
  fields: Json;
  /** The most that it can use. */
  ceiling: Counts;
  /** Whether it uses exactly that, and its response reports nothing. */
  isExact?: boolean;
}

/** Returns whether `readRequest` needs the body of a POST. */
export function isMediaPath(path: string): boolean {
  return PATH.test(path);
}

/** Returns a request, or `undefined` if neither it nor its response would show what it has used. */
export function readRequest(path: string, body: Json | FormData, deployment?: string): MediaRequest | undefined {
  const entries = body instanceof FormData ? [...body] : Object.entries(body);
  const fields = Object.fromEntries(entries.filter(([, value]) => !(value instanceof Blob)));
  const files = entries.flatMap(([, value]) => (value instanceof Blob ? [value.size] : []));
  const model = deployment ?? textAt(fields, 'model');
  if (!model || model.startsWith('dall-e')) return undefined;
  const audio = PATH.exec(path)![2];
  if (audio === undefined)
    return images(fields, files.length + objectsAt(fields, 'images').length + Number('mask' in fields));
  if (audio === 'speech') return speech(fields, model);
  const measured = audio === 'translations' ? ['verbose_json'] : ['', 'json', 'verbose_json', 'diarized_json'];
  const isMeasured = files.length > 0 && measured.includes(textAt(fields, 'response_format'));
  return isMeasured ? transcription(fields, sum(files)) : undefined;
}

function bytesOf(fields: Json, ...names: string[]): number {
  return sum(names.map((name) => Buffer.byteLength(textAt(fields, name))));
}

function images(fields: Json, inputs: number): MediaRequest | undefined {
  const count = Number(fields.n) > 1 ? Math.ceil(Number(fields.n)) : 1;
  // A second model writes an SVG, and no event has the total of several pictures.
  if (fields.output_format === 'svg' || (count > 1 && String(fields.stream) === 'true')) return undefined;
  const made = count * (IMAGE_TOKENS.get(textAt(fields, 'quality')) ?? OTHER_IMAGE_TOKENS);
  const given = inputs * INPUT_IMAGE_TOKENS;
  const ceiling = {
    input_tokens: bytesOf(fields, 'prompt') + given,
    output_tokens: made,
    input_image_tokens: given,
    output_image_tokens: made,
  };
  return { api: 'images', fields, ceiling };
}

/** A model is billed either by the second or by the token, and has no price for the other. */
function transcription(fields: Json, size: number): MediaRequest {
  const seconds = Math.floor(size / BYTES_PER_SECOND) + 1;
  const heard = seconds * HEARD_TOKENS_PER_SECOND;
  const ceiling = {
    input_tokens: heard + bytesOf(fields, 'prompt'),
    output_tokens: seconds * WRITTEN_TOKENS_PER_SECOND,
    input_audio_tokens: heard,
    audio_seconds: seconds,
  };
  return { api: 'audio', fields, ceiling };
}

function speech(fields: Json, model: string): MediaRequest | undefined {
  if (model.startsWith('tts-1')) {
    const ceiling = { ...NO_TOKENS, input_characters: [...textAt(fields, 'input')].length };
    return { api: 'audio', fields, ceiling, isExact: true };
  }
  if (fields.stream_format !== 'sse') return undefined;
  const spoken = bytesOf(fields, 'input') * SPOKEN_TOKENS_PER_BYTE;
  const ceiling = { input_tokens: bytesOf(fields, 'input', 'instructions'), output_tokens: spoken };
  return { api: 'audio', fields, ceiling };
}

/** Older models do not say that their output tokens are pictures. */
function readImages(response: Json): Billed | undefined {
  const usage = objectAt(response, 'usage');
  const details = usage.output_tokens_details ?? { image_tokens: countAt(usage, 'output_tokens') };
  return readOutcome({ ...response, usage: { ...usage, output_tokens_details: details } });
}

function readAudio(response: Json): Billed | undefined {
  const { input_token_details: details, ...usage } = objectAt(response, 'usage');
  const durations = [usage.seconds, usage.prompt_audio_seconds, response.duration];
  const seconds = durations.find((each): each is number => Number.isFinite(each) && (each as number) > 0);
  if (seconds !== undefined && usage.type !== 'tokens') {
    return { kind: 'billed', usage: { counts: { ...NO_TOKENS, audio_seconds: Math.ceil(seconds) } } };
  }
  return readOutcome({ usage: { ...usage, input_tokens_details: details } });
}

/** The last event has the usage. */
class Events extends Stream {
  override add(event: Json): Role {
    if (this.done) return 'pass';
    this.response = event;
    this.accept();
    this.done = this.outcome.kind === 'billed';
    return 'pass';
  }
}

const COMMON: Omit<Format, 'read'> = {
  describe: () => ({ outputLimit: 0 }),
  converse: (body) => ({ said: body, tools: [], structured: false }),
  Stream: Events,
};

export const IMAGES: Format = { ...COMMON, read: readImages };
export const AUDIO: Format = { ...COMMON, read: readAudio };
