/** The AI SDK's UI message stream: one message with one step, from the start of the job's stream. */

import { parse, toJson } from '../core/runtime/json.js';
import { ChatEncoder, type ChatPart, type Chunk, type Ending, errorText, event } from './sse-formats.js';

const BLOCKS: Partial<Record<ChatPart['kind'], string>> = { model: 'text', reasoning: 'reasoning' };

/**
 * Only `reset-step` takes native content back. It empties the step, so the remaining parts follow it again.
 *
 * Version 6 rejects that chunk with an error, and the page then asks for a new response, which needs no `reset-step`.
 */
export class AiSdkEncoder extends ChatEncoder {
  override readonly wants = ['reasoning', 'tools', 'ends'] as const;
  /** The blocks of text and reasoning that have not ended. */
  readonly #open = new Set<ChatPart>();

  protected *start(jobId: string): Iterable<string> {
    // With the same ID in each response, a resumed message replaces the one that the page has.
    yield event({ type: 'start', messageId: jobId });
    yield event({ type: 'start-step' });
  }

  protected *update(now: number): Iterable<string> {
    if ([...this.unsent].some(mustBeTakenBack)) {
      yield event({ type: 'reset-step' });
      for (const part of this.parts.values()) {
        part.sent = 0;
        part.isWithdrawn = false;
      }
      this.unsent = new Set(this.parts.values());
      this.#open.clear();
    }
    for (const part of [...this.unsent].filter(({ isNative, dueAt }) => isNative || now >= dueAt)) {
      this.unsent.delete(part);
      for (const chunk of this.#chunks(part)) yield event(chunk);
    }
  }

  /** Yields the chunks that bring the page's copy of a part up to date. */
  *#chunks(part: ChatPart): Iterable<Chunk> {
    const added = part.take();
    if (part.isNative && part.kind in BLOCKS) yield* this.#blockChunks(part, added);
    else if (added !== undefined && part.isNative) yield toolChunk(part);
    else if (added !== undefined) yield { type: `data-${part.kind}`, id: part.id, data: part.asData() };
  }

  *#blockChunks(part: ChatPart, added: string | undefined): Iterable<Chunk> {
    const block = BLOCKS[part.kind];
    if (added && !this.#open.has(part)) {
      this.#open.add(part);
      yield { type: `${block}-start`, id: part.id, ...metadata(stepOf(part)) };
    }
    if (added) yield { type: `${block}-delta`, id: part.id, delta: added };
    if (part.hasEnded && this.#open.delete(part)) yield { type: `${block}-end`, id: part.id };
  }

  protected *end(ending: Ending): Iterable<string> {
    for (const { id, kind } of this.#open) yield event({ type: `${BLOCKS[kind]}-end`, id });
    // `useChat` shows no difference between `finish`, `abort` and a response that a proxy has cut short.
    yield event({ type: 'data-end', id: 'end', data: ending });
    if (this.hasStarted) yield event({ type: 'finish-step' });
    if (ending.state === 'succeeded') {
      yield event({ type: 'finish', finishReason: 'stop' });
    } else if (ending.state === 'cancelled') {
      yield event({ type: 'abort' });
    } else {
      yield event({ type: 'error', errorText: errorText(ending) });
      yield event({ type: 'finish', finishReason: 'error' });
    }
    yield 'data: [DONE]\n\n';
  }
}

/** A new result simply replaces the old one. */
function mustBeTakenBack({ isNative, isWithdrawn, kind, text }: ChatPart): boolean {
  return isNative && isWithdrawn && !(kind === 'tool-result' && text !== '');
}

function toolChunk(part: ChatPart): Chunk {
  const data = JSON.parse(part.text) as {
    id: string;
    arguments: string;
    result: string;
    isError?: true;
    shortened?: true;
  };
  const marks = data.shortened ? { shortened: true } : {};
  const toolCallId = data.id;
  if (part.kind === 'tool') {
    return {
      type: 'tool-input-available',
      toolCallId,
      toolName: part.first.name,
      input: decoded(data.arguments),
      ...metadata({ ...stepOf(part), ...marks }),
    };
  }
  const result = { toolCallId, ...metadata(marks) };
  if (data.isError) return { type: 'tool-output-error', ...result, errorText: data.result };
  return { type: 'tool-output-available', ...result, output: decoded(data.result) };
}

/** Returns the object or array that a text encodes, or else the text. */
function decoded(text: string): unknown {
  try {
    const value = parse(text);
    toJson(value); // throws for a number that is not finite
    return typeof value === 'object' && value !== null ? value : text;
  } catch {
    return text;
  }
}

function stepOf({ first: { step, stepId } }: ChatPart): Chunk {
  return step === undefined ? {} : { step, stepId };
}

function metadata(runstate: Chunk): Chunk {
  return Object.keys(runstate).length > 0 ? { providerMetadata: { runstate } } : {};
}
