/** AG-UI: one run, which brings the messages of its request up to date, and ends with the job or at its questions. */

import { show } from '../config/arguments.js';
import { isPlainObject, parse } from '../core/runtime/json.js';
import { ConfigError } from '../errors.js';
import { ChatEncoder, type ChatPart, type Chunk, type Ending, errorText, event } from './sse-formats.js';
import type { Row } from './subscriptions.js';

const QUIET_MS = 2000; // after which a message that has not ended gives way to the next

/** What the encoder reads of a client's `RunAgentInput`. */
interface RunInput {
  threadId: string;
  runId: string;
  messages: Message[];
  state?: unknown;
  resume?: { interruptId: string }[] | null;
}

/** Only one message grows at a time, because assistant-ui garbles the others. Parallel calls wait for their turn. */
export class AgUiEncoder extends ChatEncoder {
  override readonly wants = ['reasoning', 'tools', 'ends'] as const;
  readonly #run: { threadId: string; runId: string };
  readonly #state: object;
  readonly #answered: readonly string[];
  readonly #messages: Messages;
  readonly #questions = new Set<ChatPart>();
  #growing: ChatPart | undefined;

  /** Throws `ConfigError`. */
  constructor(request: unknown) {
    super();
    if (!isValid(request)) {
      throw new ConfigError(
        "request: the format 'ag-ui' needs the decoded JSON body of the client's request, which has threadId, runId and " +
          `messages, not ${show(request)}`,
      );
    }
    this.#run = { threadId: request.threadId, runId: request.runId };
    this.#state = isPlainObject(request.state) ? request.state : {};
    this.#answered = (request.resume ?? []).map(({ interruptId }) => interruptId);
    this.#messages = new Messages(request.messages, request.runId);
  }

  protected override apply(piece: Row, jobId: string, now: number): void {
    if (this.#answered.includes(piece.part) && !this.parts.has(piece.part)) {
      // A request has no activities. The run that has ended at this question has sent those before it.
      for (const part of this.parts.values()) if (!part.isNative) part.take();
    }
    super.apply(piece, jobId, now);
    if (piece.kind === 'question') this.#questions.add(this.parts.get(piece.part)!);
  }

  protected override dueAtOf(part: ChatPart): number {
    if (!part.isNative) return part.dueAt;
    return this.#growing === undefined || this.#growing === part ? part.unsentAt : this.#growing.changedAt + QUIET_MS;
  }

  protected *start(): Iterable<string> {
    yield event({ type: 'RUN_STARTED', ...this.#run });
    for (const part of this.parts.values()) if (part.isNative) this.#messages.compare(part);
  }

  protected *update(now: number): Iterable<string> {
    const questions = [...this.#questions].filter(({ text }) => text !== '');
    for (const chunk of this.#chunks(questions.length > 0 ? Infinity : now)) yield event(chunk);
    // A job that has failed keeps its questions for a retry.
    if (questions.length === 0 || now === Infinity) return;
    this.hasEnded = true;
    yield* this.#finish({ type: 'interrupt', interrupts: questions.map(interruptOf) });
  }

  *#chunks(now: number): Iterable<Chunk> {
    const withdrawn = [...this.unsent].filter(({ isNative, isWithdrawn }) => isNative && isWithdrawn);
    if (withdrawn.length > 0) {
      this.#growing = undefined;
      yield* this.#messages.withdraw(withdrawn);
    }
    for (const part of [...this.unsent].sort((a, b) => Number(b === this.#growing) - Number(a === this.#growing))) {
      if (now < this.dueAtOf(part)) continue;
      this.unsent.delete(part);
      yield* part.isNative ? this.#nativeChunks(part) : this.#dataChunks(part);
    }
  }

  *#nativeChunks(part: ChatPart): Iterable<Chunk> {
    const added = part.take();
    if (added) {
      this.#growing = part;
      yield* this.#messages.add(part, added);
    }
    if (part.hasEnded && part === this.#growing) {
      this.#growing = undefined;
      yield* this.#messages.close();
    }
  }

  *#dataChunks(part: ChatPart): Iterable<Chunk> {
    if (part.take() === undefined || part.kind === 'question') return;
    if (part.kind === 'status') yield { type: 'STATE_SNAPSHOT', snapshot: { ...this.#state, status: part.asData() } };
    else yield { type: 'ACTIVITY_SNAPSHOT', messageId: part.id, activityType: part.kind, content: part.asData() };
  }

  protected *end(ending: Ending): Iterable<string> {
    if (!this.hasStarted) yield event({ type: 'RUN_STARTED', ...this.#run });
    if (ending.state === 'succeeded' || ending.state === 'cancelled') {
      yield* this.#finish({ type: ending.state === 'succeeded' ? 'success' : 'cancelled' });
    } else {
      for (const chunk of this.#messages.close()) yield event(chunk);
      yield event({
        type: 'RUN_ERROR',
        message: errorText(ending),
        code: ending.cause ?? ending.reason ?? ending.state,
      });
    }
  }

  *#finish(outcome: Chunk): Iterable<string> {
    for (const chunk of this.#messages.close()) yield event(chunk);
    yield event({ type: 'RUN_FINISHED', ...this.#run, outcome });
  }
}

/** Checks what the encoder reads, because a browser has sent it. */
function isValid(request: unknown): request is RunInput {
  const areObjects = (items: unknown, key: string): items is Chunk[] =>
    Array.isArray(items) && items.every((one) => isPlainObject(one) && typeof one[key] === 'string');
  return (
    isPlainObject(request) &&
    areObjects([request], 'threadId') &&
    areObjects([request], 'runId') &&
    areObjects(request.resume ?? [], 'interruptId') &&
    areObjects(request.messages, 'id') &&
    request.messages.every(({ toolCalls }) => areObjects(toolCalls ?? [], 'id'))
  );
}

function interruptOf({ id, text, first: { jobId, queue } }: ChatPart): Chunk {
  const data = parse(text);
  const said = isPlainObject(data) ? data.text : data;
  return {
    id,
    reason: 'confirmation',
    message: typeof said === 'string' ? said : text,
    metadata: { data, jobId, queue },
  };
}

interface Message {
  id: string;
  role?: unknown;
  content?: unknown;
  toolCalls?: { id: string; type?: string; function?: object }[] | null;
  toolCallId?: unknown;
}

/**
 * The messages that the client has, and the events that change them. Those after the user's last are the job's.
 *
 * A model call is one assistant message, with its tool calls. Its reasoning and each result are messages of their own. If a
 * part continues after its message has ended, the rest is a further message, whose ID ends with `@` and a count.
 */
class Messages {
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
      const result = { toolCallId: this.#callId(part, text), role: 'tool', content, ...metadataOf(text) };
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
    const metadata = metadataOf(part.text);
    parent.toolCalls = [...(parent.toolCalls ?? []), { id, type: 'function', function: called, ...metadata }];
    yield {
      type: 'TOOL_CALL_START',
      toolCallId: id,
      toolCallName: called.name,
      parentMessageId: parentId,
      ...metadata,
    };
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

/** Returns the field that has the marks of a tool call or a result. */
function metadataOf(text: string): { metadata?: Chunk } {
  const { isError, shortened } = JSON.parse(text) as { isError?: true; shortened?: true };
  return isError || shortened ? { metadata: { runstate: { isError, shortened } } } : {};
}

function callIdsOf(messages: readonly Message[]): string[] {
  return messages.flatMap(({ toolCalls }) => toolCalls ?? []).map(({ id }) => id);
}
