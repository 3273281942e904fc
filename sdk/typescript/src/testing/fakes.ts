/** Stand-ins for unit tests without a cluster: a durable job to call a tool in, and a `Failure` to call a hook with. */

import { checkCount, checkName, checkOptions, checkWork, show } from '../config/arguments.js';
import { isPlainObject } from '../core/runtime/json.js';
import { describeError, isError } from '../core/runtime/log.js';
import { copyJson } from '../core/values/payloads.js';
import { CallTracker } from '../core/work/call-tracking.js';
import { contexts, type RunContext } from '../core/work/context.js';
import { type FakeJob, type FakeExecution, fakeRoutines, FakeRoutine } from '../durable/fake-routine.js';
import type { JobMessage } from '../durable/history/store.js';
import { ConfigError } from '../errors.js';
import type { Failure } from '../queues/failures.js';
import type { StepToUndo } from '../queues/jobs/job-steps.js';
import type { Queue } from '../queues/queue.js';
import { replay, type ReplayedJob, type ReplayOptions } from './offline.js';

const REASONS = { failed: 'Error: a made-up failure', cancelled: 'cancelled', expired: 'deadline' };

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

export interface FakeFailureOptions {
  /** Defaults to `'failed'`. */
  state?: Failure['state'] | undefined;
  /** By default, it is a typical one for the state. */
  reason?: string | undefined;
  budget?: string | undefined;
  tags?: Readonly<Record<string, string>> | undefined;
  /**
   * The job's steps in the order in which they ran: a name with a result for one that has succeeded, or only a name for one
   * that was cut off. An error as the result makes a step that has failed, and the last of those is the failure's `step`.
   * Their keys are `'test-step-1'`, `'test-step-2'` and so on.
   */
  steps?: readonly (string | readonly [name: string, result: unknown])[] | undefined;
}

type FakeStep = NonNullable<FakeFailureOptions['steps']>[number];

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

  /**
   * Runs the handler of an agent or a durable queue against the file of an exported job, and returns its result and its
   * model requests. It needs no cluster, calls no model and runs no step. The handler's own code does run.
   *
   * Throws `DivergedError` if the handler does not repeat the job's calls, and `ConfigError` if the file has no job of
   * that queue.
   *
   * @example
   * const { result, requests } = await runstate.testing.replay(solve, 'bad.json');
   */
  replay<I, R>(agent: Queue<I, R>, file: string, options?: ReplayOptions): Promise<ReplayedJob<R>>;
}

export const testing: Testing = {
  failure: fakeFailure,
  replay,
  async job<R>(options: FakeJobOptions, fn: (job: FakeJob) => R): Promise<Awaited<R>> {
    const {
      answers = [],
      messages = {},
      version = 1,
    } = checkOptions(options, ['answers', 'messages', 'version'], 'testing.job');
    checkWork(fn, 'testing.job');
    const execution: FakeExecution = {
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

function parseAnswers(answers: unknown): FakeExecution['answer'] {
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

function fakeFailure<I>(input: I, options: FakeFailureOptions = {}): Failure<I> {
  checkOptions(options, ['state', 'reason', 'budget', 'tags', 'steps'], 'testing.failure');
  const { state = 'failed', reason, budget = null, tags = {}, steps = [] } = options;
  if (!Object.hasOwn(REASONS, state)) {
    throw new ConfigError(`state: must be 'failed', 'cancelled' or 'expired', not ${show(state)}`);
  }
  if (!Array.isArray(steps)) {
    throw new ConfigError(`steps: must be an array, such as [['reserve', 'seat 7'], 'charge'], not ${show(steps)}`);
  }
  const made = (steps as readonly FakeStep[]).map((step, index) => fakeStep(step, index + 1)).reverse();
  const cause = state === 'failed' && made.find((each) => each.state === 'failed');
  const failure = { jobId: 'test-failed-job', state, reason: reason ?? REASONS[state], budget, input, tags };
  return { ...failure, steps: made, ...(cause && { step: cause.name }) };
}

function fakeStep(step: FakeStep, number: number): StepToUndo {
  const isCutOff = typeof step === 'string';
  if (!isCutOff && !(Array.isArray(step) && step.length === 2)) {
    throw new ConfigError(`steps: each must be a name, or a pair of a name and a result, not ${show(step)}`);
  }
  const error = isError(step[1]) ? describeError(step[1]) : undefined;
  return {
    number,
    kind: 'step',
    name: checkName(isCutOff ? step : step[0], 'step'),
    state: isCutOff ? 'started' : error ? 'failed' : 'succeeded',
    parent: null,
    at: new Date(),
    seconds: isCutOff ? null : 0,
    inputTokens: null,
    outputTokens: null,
    cost: null,
    content: isCutOff ? {} : error ? { error } : { result: step[1] },
    key: `test-step-${number}`,
  };
}
