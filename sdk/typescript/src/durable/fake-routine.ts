/** Keeps the steps, waits, questions and events of `testing.job` in memory, in place of a history. */

import { show } from '../config/arguments.js';
import { hashArguments } from '../core/identity/keys.js';
import { callStorage } from '../core/runtime/call-state.js';
import { parse, toJson } from '../core/runtime/json.js';
import { copyJson } from '../core/values/payloads.js';
import { context } from '../core/work/context.js';
import { classify } from '../core/work/verdicts.js';
import { ConfigError, ValidationError } from '../errors.js';
import { endsAttempt } from './engine/failures.js';
import type { Body } from './history/rules.js';
import type { JobMessage } from './history/store.js';
import { resultBody, resultOf, type Step } from './step.js';
import type { QuestionFields } from './waits.js';

const EVENT_BYTES_MAX = 4096; // the cluster's limit
export const KEY_CHARACTERS = 32;

/** What the function of `testing.job` has done. */
export interface FakeJob {
  /** One for each call of `emit`, oldest first. */
  readonly events: { type: string; data: Record<string, unknown> }[];
  /** The data of each call of `ask`, oldest first. */
  readonly questions: unknown[];
}

/** What the routines of a fake job share. */
export interface FakeExecution {
  job: FakeJob;
  pending: JobMessage[];
  /** Returns the answer to a question, given its number from 1. */
  answer: (question: unknown, number: number) => unknown;
  version: number;
  startedAtMs: number;
  /** The JSON text of each finished wait, by its key. */
  outcomes: Map<string, string>;
  /** The result of each finished step, by its key. */
  results: Map<string, Body>;
}

export const fakeRoutines = callStorage<FakeRoutine>();

function fakeQuestion(key: string, data: unknown, step: number, ms: number): QuestionFields {
  const id = `qst_${key}`;
  const since = new Date().toISOString();
  const until = ms === Infinity ? null : new Date(Date.parse(since) + ms).toISOString();
  return { id, data, state: 'open', jobId: 'test-job', label: 'test', step, since, until, answeredBy: null };
}

/** Returns the caller's routine under `testing.job`. A `once` function or a real job has its own key, and none. */
export function fakeRoutine(): FakeRoutine | undefined {
  const routine = fakeRoutines.getStore();
  return routine?.key === context()?.key ? routine : undefined;
}

/** The test's function, or one try of a step. As in a real job, a later try gets the outcomes of the nested calls. */
export class FakeRoutine {
  readonly #calls = new Map<string, number>();

  constructor(
    readonly execution: FakeExecution,
    readonly key: string,
  ) {}

  /** Returns the key of a call. It does not depend on the order of different calls, which may be parallel. */
  #nextKey(...identity: string[]): string {
    const call = hashArguments([this.key, ...identity]);
    const count = (this.#calls.get(call) ?? 0) + 1;
    this.#calls.set(call, count);
    return hashArguments([call, count]).slice(0, KEY_CHARACTERS);
  }

  /** Returns a step's result in its recorded form, or throws the error of its last try. */
  async runStep(step: Step): Promise<unknown> {
    const key = this.#nextKey('step', step.identity);
    const { results } = this.execution;
    if (!results.has(key)) results.set(key, resultBody(step, await this.#tryStep(step, key)));
    return resultOf(step, results.get(key)!);
  }

  async #tryStep(step: Step, key: string): Promise<unknown> {
    for (let tries = 1; ; tries++) {
      try {
        return await fakeRoutines.run(new FakeRoutine(this.execution, key), () => step.run(key));
      } catch (error) {
        if (endsAttempt(error) || classify(error).job === 'fail') throw error;
        if (step.retryDelayMs?.(error, tries) === undefined) throw error;
      }
    }
  }

  /** Returns the earliest message. Without one, it times out at once or throws `ConfigError`. */
  receive(verb: string, topics: readonly string[], ms: number): JobMessage | null {
    const key = this.#nextKey('wait', ...[...new Set(topics)].sort());
    const { outcomes, pending } = this.execution;
    if (!outcomes.has(key)) {
      const at = pending.findIndex(({ topic }) => topics.includes(topic));
      if (at < 0 && ms === Infinity) {
        throw new ConfigError(
          `${verb}: no message is left on '${topics.join("' or '")}', so the job would wait forever. ` +
            `Add one with testing.job({ messages: { '${topics[0]}': [...] } }, fn).`,
        );
      }
      outcomes.set(key, toJson(at < 0 ? null : pending.splice(at, 1)[0]));
    }
    return parse(outcomes.get(key)!) as JobMessage | null;
  }

  /** Collects a question, which is given as JSON text. Announces it, and returns its answer. */
  async ask(
    text: string,
    ms: number,
    notify?: (question: QuestionFields, key: string) => Promise<unknown>,
  ): Promise<unknown> {
    const data = parse(text);
    const key = this.#nextKey('question', hashArguments([data]));
    const { outcomes, job } = this.execution;
    if (!outcomes.has(key)) {
      const step = job.questions.push(data);
      if (notify) {
        await fakeRoutines.run(
          new FakeRoutine(this.execution, key),
          notify,
          fakeQuestion(key, parse(text), step, ms),
          key,
        );
      }
      const answer = (await this.execution.answer(parse(text), step)) ?? null;
      if (answer === null && ms === Infinity) {
        throw new ConfigError(`ask: the answer to ${show(data)} is null, but that question has no timeout`);
      }
      outcomes.set(key, toJson(copyJson(answer, 'message')));
    }
    return parse(outcomes.get(key)!);
  }

  /** Collects an event, and returns its cursor. */
  emit(type: string, data: Record<string, unknown>): string {
    const bytes = Buffer.byteLength(toJson(data));
    if (bytes > EVENT_BYTES_MAX) {
      throw new ValidationError(`emit: the data has ${bytes} bytes, over ${EVENT_BYTES_MAX}; pass a reference to it`);
    }
    return String(this.execution.job.events.push({ type, data }));
  }
}
