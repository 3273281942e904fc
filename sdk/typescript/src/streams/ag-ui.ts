/** AG-UI: one run, which brings the messages of its request up to date, and ends with the job or at its questions. */

import { show } from '../config/arguments.js';
import { isPlainObject, parse } from '../core/runtime/json.js';
import { ConfigError } from '../errors.js';
import { type Message, Messages } from './ag-ui-messages.js';
import { ChatEncoder, type ChatPart, type Chunk } from './chat-formats.js';
import { type Ending, errorText, event } from './sse-formats.js';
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
