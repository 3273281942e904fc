/**
 * The messages that an AG-UI client has, and the events that change them.
 *
 * A model call is one assistant message, with its tool calls. Its reasoning and each result are messages of their own. If a
 * part continues after its message has ended, the rest is a further message, whose ID ends with `@` and a count.
 */

import type { ChatPart, Chunk } from './chat-formats.js';

export interface Message {
  id: string;
  role?: unknown;
  content?: unknown;
  toolCalls?: { id: string; type?: string; function?: object }[] | null;
  toolCallId?: unknown;
}

/** The messages after the last one of the user are those of the job. */
export class Messages {
  readonly #earlier: Message[];
  readonly #earlierCalls: Set<string>;
  readonly #own = new Map<string, Message>();
  /** The same messages. */
  readonly #byPart = new Map<string, Map<string, Message>>();
  readonly #hadCalls: Set<string>;
  readonly #hadResults: Set<unknown>;
  /** By the IDs of the parts of tool calls and results. */
  readonly #callIds = new Map<string, string>();
  #open: { part: ChatPart; message: Message & { content: string } } | undefined;
  readonly #runId: string;
  #snapshots = 0;

  constructor(messages: readonly Message[], runId: string) {
    const turn = messages.findLastIndex(({ role }) => role === 'user') + 1;
    this.#earlier = messages.slice(0, turn);
    this.#earlierCalls = new Set(callIdsOf(this.#earlier));
    for (const message of messages.slice(turn)) this.#put({ ...message });
    this.#hadCalls = new Set(callIdsOf([...this.#own.values()]));
    this.#hadResults = new Set(this.#own.values().map(({ toolCallId }) => toolCallId));
    this.#runId = runId;
  }

  /** Notes how much of a part the request had. */
  compare(part: ChatPart): void {
    if (part.kind === 'model' || part.kind === 'reasoning') {
      const had = this.#holding(part)
        .map(({ content }) => (typeof content === 'string' ? content : ''))
        .join('');
      part.sent = had.length;
      part.isWithdrawn = !part.text.startsWith(had);
      return;
    }
    const text = part.text || part.first.text;
    if (text === '') return;
    const hasIt = (part.kind === 'tool' ? this.#hadCalls : this.#hadResults).has(this.#callId(part, text));
    part.sent = hasIt ? text.length : 0;
    part.isWithdrawn = hasIt && part.text === '';
  }

  /** Yields the events for the new text of a part. */
  *add(part: ChatPart, text: string): Iterable<Chunk> {
    if (this.#open?.part !== part) yield* this.close();
    if (part.kind === 'tool') {
      yield* this.#addCall(part);
    } else if (part.kind === 'tool-result') {
      const { result: content } = JSON.parse(text) as { result: string };
      const result = { toolCallId: this.#callId(part, text), role: 'tool', content };
      this.#put({ id: part.id, ...result });
      yield { type: 'TOOL_CALL_RESULT', messageId: part.id, ...result };
    } else {
      yield* this.#addText(part, text);
    }
  }

  /** Ends the message that is growing, if any. */
  *close(): Iterable<Chunk> {
    if (this.#open === undefined) return;
    const { id, role } = this.#open.message;
    this.#open = undefined;
    const types = role === 'reasoning' ? ['REASONING_MESSAGE_END', 'REASONING_END'] : ['TEXT_MESSAGE_END'];
    for (const type of types) yield { type, messageId: id };
  }

  /** Takes parts back. Only a snapshot does that. */
  *withdraw(parts: readonly ChatPart[]): Iterable<Chunk> {
    yield* this.close();
    this.#remove(parts);
    for (const part of parts) {
      part.sent = 0;
      part.isWithdrawn = false;
    }
    // assistant-ui restores its latest message after a snapshot, and moves the last reasoning into the next message.
    // Two empty messages leave it nothing to restore.
    this.#snapshots++;
    for (const name of 'ab') {
      const messageId = `${this.#runId}.${this.#snapshots}.${name}`;
      yield { type: 'TEXT_MESSAGE_START', messageId, role: 'assistant' };
      yield { type: 'TEXT_MESSAGE_END', messageId };
    }
    yield { type: 'MESSAGES_SNAPSHOT', messages: [...this.#earlier, ...this.#own.values()] };
  }

  *#addText(part: ChatPart, text: string): Iterable<Chunk> {
    const isReasoning = part.kind === 'reasoning';
    const kind = isReasoning ? 'REASONING' : 'TEXT';
    if (this.#open === undefined) {
      const count = this.#holding(part).length;
      const id = count > 0 ? `${part.id}@${count}` : part.id;
      const role = isReasoning ? 'reasoning' : 'assistant';
      this.#open = { part, message: { id, role, content: '' } };
      this.#put(this.#open.message);
      if (isReasoning) yield { type: 'REASONING_START', messageId: id };
      yield { type: `${kind}_MESSAGE_START`, messageId: id, role };
    }
    this.#open.message.content += text;
    yield { type: `${kind}_MESSAGE_CONTENT`, messageId: this.#open.message.id, delta: text };
  }

  *#addCall(part: ChatPart): Iterable<Chunk> {
    const id = this.#callId(part, part.text);
    const called = { name: part.first.name, arguments: (JSON.parse(part.text) as { arguments: string }).arguments };
    const parentId = part.id.slice(0, part.id.lastIndexOf('.'));
    const parent = this.#own.get(parentId) ?? this.#put({ id: parentId, role: 'assistant' });
    parent.toolCalls = [...(parent.toolCalls ?? []), { id, type: 'function', function: called }];
    yield { type: 'TOOL_CALL_START', toolCallId: id, toolCallName: called.name, parentMessageId: parentId };
    yield { type: 'TOOL_CALL_ARGS', toolCallId: id, delta: called.arguments };
    yield { type: 'TOOL_CALL_END', toolCallId: id };
  }

  /** Some servers use the same IDs in every turn, and clients would then change the card of an earlier one. */
  #callId(part: ChatPart, text: string): string {
    const { id } = JSON.parse(text) as { id: string };
    const callId = this.#earlierCalls.has(id) ? part.id.replace(/\.result$/, '') : id;
    this.#callIds.set(part.id, callId);
    return callId;
  }

  #holding(part: ChatPart): Message[] {
    return [...(this.#byPart.get(part.id)?.values() ?? [])].filter(({ id }) => this.#own.has(id));
  }

  #put(message: Message): Message {
    this.#own.set(message.id, message);
    this.#byPart.getOrInsert(message.id.split('@', 1)[0]!, new Map()).set(message.id, message);
    return message;
  }

  #remove(parts: readonly ChatPart[]): void {
    const idsOf = (some: readonly ChatPart[]): Set<unknown> =>
      new Set(some.flatMap(({ id }) => this.#callIds.get(id) ?? []));
    const calls = idsOf(parts.filter(({ kind }) => kind === 'tool'));
    const answered = idsOf(parts);
    for (const message of this.#own.values()) {
      if (message.toolCalls) message.toolCalls = message.toolCalls.filter(({ id }) => !calls.has(id));
      if (answered.has(message.toolCallId)) this.#own.delete(message.id);
    }
    // Clients keep the reasoning that a snapshot omits.
    for (const message of parts.flatMap((part) => this.#holding(part))) message.content = '';
  }
}

function callIdsOf(messages: readonly Message[]): string[] {
  return messages.flatMap(({ toolCalls }) => toolCalls ?? []).map(({ id }) => id);
}
