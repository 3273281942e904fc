/**
 * Decodes what a history says about its model calls, steps and waits.
 *
 * Whoever held a job's lease chose its bodies, so they may have any form, and may expand a thousandfold.
 */

import { inflateSync } from 'node:zlib';
import { parse } from '../../core/runtime/json.js';
import type { Wire } from '../../core/transport/routes.js';
import { isReference, MARKER, type Reference, referenceInMessage } from '../../core/values/payloads.js';
import { UnavailableError } from '../../errors.js';
import type { Description } from './exceptions.js';
import type { Body } from './rules.js';

const RECORD_BYTES_MAX = 16 << 20; // after decompression
const TOTAL_BYTES_MAX = 256 << 20;

type Row = Wire<'StepView'>;
type ReadStored = (reference: Reference) => Promise<unknown>;

/** An error as the Python SDK records it. */
interface PythonError {
  classes: [module: string, name: string][];
  text: string;
}

/** A tool call that a model asked for. */
export interface ToolCall {
  name: string;
  /** As the model wrote them, usually JSON, up to 2,000 characters. */
  arguments: string;
}

/** The field `summary` of a model call's body. */
export interface StoredSummary {
  text: string;
  /** `hosted` marks a tool that the provider runs although the request offers it by name. */
  calls: (ToolCall & { hosted?: boolean })[];
  shortened?: boolean;
}

/** What a model call, a step or a wait has recorded. Models and users wrote it, so treat it as untrusted. */
export interface StepContent {
  /** The text of a model's reply, up to 4,000 characters. */
  text?: string;
  /** The first 32 tool calls of that reply. */
  toolCalls?: ToolCall[];
  /** The body of its response, if the call failed or the two fields above do not have the whole reply. */
  response?: string;
  /** A preview of a step's arguments, if its queue has `keepHistory`. */
  arguments?: string;
  /** The result of a step, or the data of the message that a wait received. */
  result?: unknown;
  /** The topic of that message. */
  topic?: string;
  /** What `ask` has asked. */
  question?: unknown;
  /** Why a step or a model call failed. */
  error?: string;
  /** Why the content could not be read, such as its size. */
  omitted?: string;
}

class TooLarge extends Error {}

/** Returns at most `limit` characters of a text, and marks a cut. */
export function shorten(text: string, limit: number): string {
  const kept = [...text.slice(0, 2 * limit)].slice(0, limit).join('');
  return kept === text ? text : `${kept}…`;
}

/**
 * Returns the content of each model call, step and wait that still has any, given the rows of a history with its bodies.
 *
 * The newest come first, because they matter most if the total is too large.
 */
export async function readContents(
  records: readonly Row[],
  messages: readonly Wire<'SentView'>[],
  readStored: ReadStored,
): Promise<Map<number, StepContent>> {
  const live = records.filter(({ body }) => body !== undefined);
  const outcomes = new Map(live.map((row) => [row.ends, row]));
  const reader = new Reader(live, readStored);
  const sent = new Map(messages.map((message) => [message.number, message]));
  const contentOf = async (row: Row): Promise<StepContent> => {
    const outcome = outcomes.get(row.number);
    if (row.kind === 'model') return ofResponse(reader.body(row), Boolean(row.failed));
    if (row.kind === 'step') {
      const ending = outcome ? reader.body(outcome) : {};
      return { ...ofStep(reader.body(row), ending), ...(ending.stored && (await reader.stored(ending.stored))) };
    }
    const message = sent.get(outcome?.receives ?? 0);
    const reference = referenceInMessage(message?.data);
    const received = reference ? await reader.stored(reference) : { result: message?.data };
    return {
      ...(message && { topic: message.topic, ...received }),
      ...('question' in row && { question: row.question }),
    };
  };
  const contents = new Map<number, StepContent>();
  for (const row of live.filter(({ state }) => state !== undefined).reverse()) {
    try {
      contents.set(row.number, await contentOf(row));
    } catch (error) {
      const omitted = error instanceof TooLarge ? error.message : 'its record is incomplete or has an unknown form';
      contents.set(row.number, { omitted });
    }
  }
  return contents;
}

/** Returns the bodies of the records of some kinds, except those that are incomplete or too large. */
export function readBodies(records: readonly Row[], kinds: readonly Row['kind'][]): Body[] {
  const live = records.filter(({ body }) => body !== undefined);
  const reader = new Reader(live, () => Promise.resolve());
  const bodyOf = (row: Row): Body[] => {
    try {
      return [{ ...reader.body(row) }];
    } catch {
      return [];
    }
  };
  return live.filter(({ kind }) => kinds.includes(kind)).flatMap(bodyOf);
}

class Reader {
  readonly #rows: Map<number, Row>;
  #left = TOTAL_BYTES_MAX;
  readonly #readStored: ReadStored;
  /** Each further read would take as long to fail. */
  #outage: UnavailableError | undefined;

  constructor(rows: readonly Row[], readStored: ReadStored) {
    this.#readStored = readStored;
    this.#rows = new Map(rows.map((row) => [row.number, row]));
  }

  /** Returns the `result` that is in the payload store, or why it is `omitted`. */
  async stored(reference: unknown): Promise<StepContent> {
    if (!isReference(reference)) throw new TypeError('not a reference');
    const { bytes } = reference[MARKER];
    if (bytes > Math.min(RECORD_BYTES_MAX, this.#left)) {
      return { omitted: `its ${bytes} bytes in the payload store are too many to show` };
    }
    if (this.#outage) return { omitted: this.#outage.message };
    this.#left -= Math.max(bytes, 0);
    try {
      return { result: await this.#readStored(reference) };
    } catch (error) {
      if (error instanceof UnavailableError) this.#outage = error;
      return { omitted: (error as Error).message };
    }
  }

  body(head: Row): Body {
    const parts = [head.body!];
    const next = (): Row | undefined => this.#rows.get(head.number + parts.length);
    while (next()?.kind === 'part') parts.push(next()!.body!);
    const limit = Math.max(Math.min(RECORD_BYTES_MAX, this.#left), 1);
    try {
      const data = inflateSync(Buffer.from(parts.join(''), 'base64'), { maxOutputLength: limit });
      this.#left -= data.length;
      return JSON.parse(data.toString()) as Body;
    } catch (error) {
      if ((error as NodeJS.ErrnoException).code !== 'ERR_BUFFER_TOO_LARGE') throw error;
      this.#left -= limit;
      if (limit === RECORD_BYTES_MAX) throw new TooLarge(`it is larger than ${RECORD_BYTES_MAX >> 20} MiB`);
      throw new TooLarge(`with the later records, it is larger than ${TOTAL_BYTES_MAX >> 20} MiB`);
    }
  }
}

function ofResponse(body: Body, isFailure: boolean): StepContent {
  const [content, summary] = [{} as StepContent, body.summary as StoredSummary | undefined];
  if (summary) {
    content.text = String(summary.text);
    content.toolCalls = summary.calls.map((call) => ({ name: String(call.name), arguments: String(call.arguments) }));
  }
  if (body.content && (isFailure || !summary || summary.shortened)) {
    content.response = Buffer.from(body.content as string, 'latin1').toString();
  }
  return isFailure ? { ...content, error: failureText(body) } : content;
}

function ofStep(start: Body, outcome: Body): StepContent {
  const content = typeof start.arguments === 'string' ? { arguments: start.arguments } : {};
  if ('error' in outcome) return { ...content, error: failureText(outcome) };
  return 'value' in outcome ? { ...content, result: parse(outcome.value as string) } : content;
}

/** Returns why a step or a model call failed, given the body that either SDK has recorded. */
export function failureText({ error, status }: Body): string {
  if (error !== undefined) return errorText(error as Description);
  return `status ${status}${status! >= 200 && status! < 300 ? ', but the reply has an error or ends early' : ''}`;
}

function errorText(error: Description | PythonError): string {
  if (typeof error === 'string') return error;
  if ('text' in error) return [error.classes[0]![1], error.text].filter(Boolean).join(': ');
  const cause = error.cause === undefined ? '' : ` (caused by ${errorText(error.cause)})`;
  return [error.name, error.message].filter(Boolean).join(': ') + cause;
}
