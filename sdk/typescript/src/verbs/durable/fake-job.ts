/** A stand-in for a durable job, in which a unit test calls a tool without a cluster. */

import { checkCount, checkName, checkOptions, checkWork, show } from '../../arguments.js';
import { ConfigError, ValidationError } from '../../errors.js';
import { isPlainObject, parse } from '../../json.js';
import { hashArguments } from '../../keys.js';
import { CallTracker } from '../../operations/call-tracking.js';
import { classify } from '../../operations/consuming/verdicts.js';
import { toJson } from '../../operations/durable/history/exceptions.js';
import { resultBody, resultOf, type Step } from '../../operations/durable/flows.js';
import type { Body } from '../../operations/durable/history/rules.js';
import { endsAttempt } from '../../operations/durable/tries.js';
import type { JobMessage } from '../../operations/durable/history/store.js';
import { copyJson } from '../../operations/payloads.js';
import { callStorage } from '../../runtime/call-state.js';
import { context, contexts, type RunContext } from '../context.js';
import type { QuestionFields } from '../questions.js';
import type { Failure } from '../queues/failures.js';
import { fakeFailure, type FakeFailureOptions } from './fake-failure.js';

const EVENT_BYTES_MAX = 4096; // the cluster's limit
const KEY_CHARACTERS = 32;

export interface FakeJobOptions {
  /**
   * The array of what `ask` returns, in the order of its calls, or a function from a question's data to its answer.
   * `null` stands for a timeout. With no answer left, `ask` throws `ConfigError`.
   */
  // eslint-disable-next-line @typescript-eslint/no-explicit-any -- the test knows what its tool asks
  answers?: readonly unknown[] | ((question: any) => unknown) | undefined;
  /**
   * For each topic, the array of its messages. They count as sent in the order of the object's properties. With none
   * left, a wait returns `null` at once if it has a timeout, and otherwise throws `ConfigError`.
   */
  messages?: Readonly<Record<string, readonly unknown[]>> | undefined;
  /** What `jobVersion` returns. Defaults to 1. */
  version?: number | undefined;
}

/** What the function of `testing.job` has done. */
export interface FakeJob {
  /** One for each call of `emit`, oldest first. */
  readonly events: { type: string; data: Record<string, unknown> }[];
  /** The data of each call of `ask`, oldest first. */
  readonly questions: unknown[];
}

/** Helpers for unit tests. */
export interface Testing {
  /**
   * Calls a function as if it were the handler of a durable job, and returns its result. It needs no server.
   *
   * `context`, `step`, `ask`, `receive`, `receiveAny`, `emit`, `jobVersion` and `jobStartedAt` work in the function.
   * Calls that need a cluster, such as those of `once`, `budget` or a queue, behave as they do outside it.
   *
   * @example
   * const result = await runstate.testing.job({ answers: [true] }, () => refund('17'));
   */
  job<R>(options: FakeJobOptions, fn: (job: FakeJob) => R): Promise<Awaited<R>>;

  /**
   * Returns a `Failure` to call a hook with. Inside `job`, that needs no server.
   *
   * @example
   * await runstate.testing.job({}, () => apologize(runstate.testing.failure(order, { steps: [['reserve', 'seat 7']] })));
   */
  failure<I>(input: I, options?: FakeFailureOptions): Failure<I>;
}

/** What the routines of a fake job share. */
interface Execution {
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

const fakeRoutines = callStorage<FakeRoutine>();

export const testing: Testing = {
  failure: fakeFailure,
  async job<R>(options: FakeJobOptions, fn: (job: FakeJob) => R): Promise<Awaited<R>> {
    const {
      answers = [],
      messages = {},
      version = 1,
    } = checkOptions(options, ['answers', 'messages', 'version'], 'testing.job');
    checkWork(fn, 'testing.job');
    const execution: Execution = {
      job: { events: [], questions: [] },
      pending: parseMessages(messages),
      answer: parseAnswers(answers),
      version: checkCount(version, 'version'),
      startedAtMs: Date.now(),
      outcomes: new Map(),
      results: new Map(),
    };
    const handler: RunContext = {
      run: { id: 'test-run', name: 'test', key: undefined, tags: {} },
      signal: new AbortController().signal,
      attempt: 1,
      key: 'test-key',
      jobId: 'test-job',
      throwIfLost() {},
    };
    const frame = { context: handler, call: new CallTracker(), outer: undefined };
    return await contexts.run(frame, () => fakeRoutines.run(new FakeRoutine(execution, 'test-key'), fn, execution.job));
  },
};

function parseAnswers(answers: unknown): Execution['answer'] {
  if (typeof answers === 'function') return (question) => (answers as (question: unknown) => unknown)(question);
  if (!Array.isArray(answers)) {
    throw new ConfigError(`answers: must be an array, such as [true], or a function, not ${show(answers)}`);
  }
  return (question, number) => {
    if (number <= answers.length) return answers[number - 1] as unknown;
    throw new ConfigError(
      `ask: no answer is left for ${show(question)}. Add one with testing.job({ answers: [...] }, fn), or null for a timeout.`,
    );
  };
}

function parseMessages(messages: unknown): JobMessage[] {
  if (!isPlainObject(messages)) {
    throw new ConfigError(`messages: must map topics to arrays, such as { approval: [true] }, not ${show(messages)}`);
  }
  return Object.entries(messages).flatMap(([topic, values]) => {
    checkName(topic, 'topic');
    if (!Array.isArray(values)) {
      throw new ConfigError(`messages: topic '${topic}' needs an array of messages; pass [${show(values)}]`);
    }
    return Array.from(values, (value: unknown) => {
      if (value !== undefined && value !== null) return { topic, data: copyJson(value, 'message') };
      throw new ConfigError(
        `messages: topic '${topic}' has ${value}, but receive returns null at a timeout; to test one, omit it`,
      );
    });
  });
}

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
class FakeRoutine {
  readonly #calls = new Map<string, number>();

  constructor(
    readonly execution: Execution,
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
