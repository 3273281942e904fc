/** The providers' API formats. Each module describes requests, and reads usage from responses and streams. */

import type { Api } from '../usage.js';
import type { Format } from './base.js';
import { CHAT } from './chat.js';
import { CONVERSE } from './converse.js';
import { GEMINI_EMBEDDINGS, OPENAI_EMBEDDINGS } from './embeddings.js';
import { GEMINI } from './gemini.js';
import { INTERACTIONS } from './interactions.js';
import { AUDIO, IMAGES } from './media.js';
import { MESSAGES } from './messages.js';
import { RESPONSES } from './responses.js';

export const FORMATS: Readonly<Record<Api, Format>> = {
  chat: CHAT,
  responses: RESPONSES,
  embeddings: OPENAI_EMBEDDINGS,
  messages: MESSAGES,
  gemini: GEMINI,
  gemini_embeddings: GEMINI_EMBEDDINGS,
  interactions: INTERACTIONS,
  converse: CONVERSE,
  images: IMAGES,
  audio: AUDIO,
};
