/**
 * Finds the reasoning that a response shows to people. Signatures and encrypted blocks are in other fields.
 *
 * Each reader takes a whole response or one event of a stream, and accepts any JSON. It yields each text with whether that
 * is a delta. The last event of some streams repeats all deltas in whole blocks.
 */

import type { Api } from '../usage.js';
import { at, countAt, type Json, objectAt, objectsAt, textAt } from './fields.js';

const SEPARATOR = '\n\n';

type Found = Iterable<[text: string, isDelta: boolean]>;

/** Returns what an event adds to the reasoning of its first choice. `isFirst` says that there was none before. */
export function reasoningIn(api: Api, event: Json, isFirst: boolean): string {
  const found = [...(READERS[api]?.(event) ?? [])].filter(([text]) => text !== '');
  const deltas = found.map(([text, isDelta]) => (isDelta ? text : '')).join('');
  return deltas || (isFirst ? found.map(([text]) => text).join(SEPARATOR) : '');
}

function firstOf(...lists: Json[][]): Json[] {
  return lists.find((list) => list.length > 0) ?? [];
}

function* readChat(event: Json): Found {
  for (const choice of objectsAt(event, 'choices').filter((each) => countAt(each, 'index') === 0)) {
    for (const field of ['delta', 'message']) {
      const message = objectAt(choice, field);
      yield [textAt(message, 'reasoning_content') || textAt(message, 'reasoning'), field === 'delta'];
      for (const block of objectsAt(message, 'content')) {
        const texts = objectsAt(block, 'thinking').map((part) => textAt(part, 'text')); // Mistral
        yield [texts.join(''), field === 'delta'];
      }
    }
  }
}

function* readResponses(event: Json): Found {
  const kind = textAt(event, 'type');
  if (kind === 'response.reasoning_summary_text.delta' || kind === 'response.reasoning_text.delta') {
    yield [textAt(event, 'delta'), true];
  } else if (kind === 'response.reasoning_summary_part.added' && countAt(event, 'summary_index') > 0) {
    yield [SEPARATOR, true];
  } else if (event.object !== 'response.compaction') {
    const items = firstOf(objectsAt(event, 'output'), objectsAt(event, 'response', 'output'));
    for (const item of items.filter(({ type }) => type === 'reasoning')) {
      for (const part of firstOf(objectsAt(item, 'summary'), objectsAt(item, 'content')))
        yield [textAt(part, 'text'), false];
    }
  }
}

function* readMessages(event: Json): Found {
  for (const block of firstOf(objectsAt(event, 'content'), objectsAt(event, 'message', 'content'))) {
    yield [textAt(block, 'thinking'), false];
  }
  yield [textAt(event, 'content_block', 'thinking') || textAt(event, 'delta', 'thinking'), true];
}

function* readGemini(event: Json): Found {
  for (const candidate of objectsAt(event, 'candidates').filter((each) => countAt(each, 'index') === 0)) {
    for (const part of objectsAt(candidate, 'content', 'parts')) {
      if (part.thought) yield [textAt(part, 'text'), true];
    }
  }
}

function* readInteractions(event: Json): Found {
  const steps = firstOf(objectsAt(event, 'steps'), objectsAt(event, 'outputs'), [objectAt(event, 'step')]);
  for (const step of steps.filter(({ type }) => type === 'thought')) {
    for (const part of objectsAt(step, 'summary')) yield [textAt(part, 'text'), 'step' in event];
  }
  if (at(event, 'delta', 'type') === 'thought_summary') yield [textAt(event, 'delta', 'content', 'text'), true];
}

function* readConverse(event: Json): Found {
  for (const block of objectsAt(event, 'output', 'message', 'content')) {
    yield [textAt(block, 'reasoningContent', 'reasoningText', 'text'), false];
  }
  yield [textAt(event, 'delta', 'reasoningContent', 'text'), true];
}

const READERS: Partial<Record<Api, (event: Json) => Found>> = {
  chat: readChat,
  responses: readResponses,
  messages: readMessages,
  gemini: readGemini,
  interactions: readInteractions,
  converse: readConverse,
};
