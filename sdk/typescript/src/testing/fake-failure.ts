/** A made-up `Failure`, with which a unit test calls a failure hook. */

import { checkName, checkOptions, show } from '../config/arguments.js';
import { describeError, isError } from '../core/runtime/log.js';
import { ConfigError } from '../errors.js';
import type { Failure } from '../queues/failures.js';
import type { StepToUndo } from '../queues/jobs/job-steps.js';

const REASONS = { failed: 'Error: a made-up failure', cancelled: 'cancelled', expired: 'deadline' };

type FakeStep = NonNullable<FakeFailureOptions['steps']>[number];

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

export function fakeFailure<I>(input: I, options: FakeFailureOptions = {}): Failure<I> {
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
