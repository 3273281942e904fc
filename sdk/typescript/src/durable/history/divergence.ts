/**
 * Says why a replay is stuck.
 *
 * A record has one byte of hash for each *part* of its call, such as an argument or a message. That names what has changed
 * without storing a value. No match depends on these hashes.
 */

import { hashArguments, WITH_TIMES } from '../../core/identity/keys.js';
import type { HistoryRecord } from './rules.js';

/** The part that is named only if no other has changed. */
export const ALL_MESSAGES = 'messages';
const PARTS_NAMED = 3;

export const NO_MODEL_CALL =
  'The history has no model call. If the handler calls a model, no meter recorded that: `meter.instrument()` sees the ' +
  'global fetch, but not a client that was created earlier, node:http, gRPC, WebSockets or other processes.';

export const CHANGED_QUESTION =
  'The question has changed, and an answer applies only to the question that was asked. Load what it mentions in a ' +
  'step, so that a replay asks the same.';

export const HELD_PERMITS =
  'If parallel branches share a limiter, a pool or a claim, the waiting calls may hold all its permits. Take the ' +
  'permit inside the step instead of around it.';

export const ONE_PERMIT =
  "If the later call has only waited for the failed one's permit, as under a limiter of one, take the permit inside " +
  'the step instead of around it.';

/** A call that the handler has made. */
export interface Made {
  kind: 'model' | 'step' | 'wait' | 'question' | 'result';
  name: string;
  /** Returns its parts by name. It is called only if the call has no record. */
  parts?: (() => Record<string, unknown>) | undefined;
  tools?: readonly string[];
}

/** A call without a record. */
export interface Unmatched extends Made {
  digests: Record<string, string>;
}

/** A model request of an offline replay, with the record that has answered it. `content` is its body. */
export interface MadeRequest {
  call: Made;
  content: string;
  record: HistoryRecord | undefined;
  guessed: boolean;
}

/** Returns the hashes of a call's parts. */
export function digest(call: Made): Record<string, string> {
  const parts = Object.entries(call.parts?.() ?? {}).filter(([, value]) => value !== undefined);
  return Object.fromEntries(parts.map(([name, value]) => [name, hashArguments([value], WITH_TIMES).slice(0, 2)]));
}

/** Returns how to retry a job that has acted on a failure. A retry from `step` would rely on work that was undone. */
export function repairAdvice(taskId: string, step: number): string {
  return (
    'If the job has undone earlier steps because of the failure, retry it with --from-step from the first of those, ' +
    `which \`runstate explain ${taskId}\` lists. If it has undone nothing, run \`runstate retry ${taskId} ` +
    `--from-step ${step}\`.`
  );
}

export function describe(call: Made | HistoryRecord): string {
  const number = 'number' in call ? ` (record ${call.number})` : '';
  if (isQuestion(call)) return `a question${number}`;
  if (call.kind === 'result') return `the wait for job ${call.name}`;
  if (call.kind === 'note')
    return `the wait for ${call.body.child ? `job ${call.body.child}` : 'another job'}${number}`;
  const kind = call.kind === 'model' ? 'the call of model' : call.kind === 'wait' ? 'the wait for' : 'step';
  return `${kind} '${call.name ?? ''}'${number}`;
}

function isQuestion(call: Made | HistoryRecord): boolean {
  return 'body' in call ? 'askedAt' in call.body : call.kind === 'question';
}

/** Returns whether a call may be a changed form of a recorded one. */
function resembles(call: Made, { kind, name }: HistoryRecord): boolean {
  return call.kind === kind && (kind === 'model' || (kind === 'step' && call.name === name));
}

/** Returns a sentence on what came instead of the awaited record. There is no `waiting` if the routine has returned. */
export function explain(awaited: HistoryRecord, unmatched: readonly Unmatched[], waiting: Made | undefined): string {
  if (isQuestion(awaited) && unmatched.some(isQuestion)) return CHANGED_QUESTION;
  const similar = unmatched.find((each) => resembles(each, awaited));
  const instead = unmatched[0] ?? waiting;
  if (similar) return difference(awaited, similar);
  return instead ? `It came to ${describe(instead)} instead.` : 'It returned instead.';
}

/** Returns the names of the parts in which a call differs from a record. */
export function changedParts({ body }: HistoryRecord, digests: Record<string, string>): string[] {
  const before = body.parts ?? digests;
  return Object.keys({ ...before, ...digests }).filter((name) => before[name] !== digests[name]);
}

function difference(awaited: HistoryRecord, { digests, tools = [] }: Unmatched): string {
  const { kind, body } = awaited;
  const other = 'The call that came instead';
  const changed = changedParts(awaited, digests);
  if (kind !== 'model') {
    if (changed.length === 0) return `${other} has other arguments.`;
    return `${other} differs in: ${changed.slice(0, PARTS_NAMED).join(', ')}.`;
  }
  const missing = body.tools!.filter((tool) => !tools.includes(tool));
  if (changed.includes('API')) return 'It now calls another API.';
  if (missing.length > 0 && !changed.includes(ALL_MESSAGES)) return `${other} lacks the tools ${missing.join(', ')}.`;
  const named = changed.filter((name) => name !== ALL_MESSAGES).slice(0, PARTS_NAMED);
  if (changed.length > 0) return `${other} differs in: ${named.join(', ') || ALL_MESSAGES}.`;
  return `${other} has ${body.parts ? 'the same messages, but other instructions or settings' : 'another request'}.`;
}
