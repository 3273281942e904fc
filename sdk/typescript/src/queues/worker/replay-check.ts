/** The two replay checks: of one job before it succeeds, and of all unfinished jobs before a deploy. */

import { checkCount, checkOptions } from '../../config/arguments.js';
import { canonicalJson } from '../../core/identity/keys.js';
import { outsideCalls } from '../../core/runtime/call-state.js';
import { now } from '../../core/runtime/clock.js';
import { printable } from '../../core/runtime/log.js';
import type { Session } from '../../core/session/session.js';
import type { Space } from '../../core/session/space.js';
import type { Wire } from '../../core/transport/routes.js';
import { copyJson, unpack } from '../../core/values/payloads.js';
import type { Task } from '../../core/waits/tasks.js';
import { CallTracker } from '../../core/work/call-tracking.js';
import type { LeasedMessage } from '../../core/work/deliveries.js';
import { runHandler } from '../../durable/attempt.js';
import { Check, type Finding } from '../../durable/check.js';
import { shorten } from '../../durable/history/content.js';
import type { CheckMode } from '../../durable/state/routines.js';
import { ConfigError, DivergedError, NotFoundError } from '../../errors.js';
import { runCall } from '../../limits/calls/wrapper.js';
// eslint-disable-next-line no-restricted-imports -- a check must recognize model calls, also in a program without a meter
import { watchRequests } from '../../llm/adapters/instrument.js';
import { Run, usedRun } from '../../runs/run.js';
import { lacksContent } from '../jobs/job-steps.js';
import type { Queue, QueueDefinition } from '../queue.js';
import { chooseQueues } from '../redefinitions.js';

const PROGRESS_MS = 5000;
const CAUSE_CHARACTERS = 1000;
const RESULT_CHARACTERS = 200;

export interface CheckReplayOptions {
  /** The queues whose jobs to check, in all runs. Defaults to all durable ones that this client has defined. */
  queues?: Iterable<Pick<Queue<never>, 'send'>> | undefined;
  /** The number of jobs to replay at once. Defaults to 20. One that diverges can take its `replayTimeout`. */
  concurrency?: number | undefined;
  /** Whether to print the progress, each problem and the totals to stderr. Defaults to true. */
  progress?: boolean | undefined;
}

/** A job that did not pass `checkReplay`. */
export interface ReplayProblem {
  jobId: string;
  /** The name of its queue. */
  queue: string;
  /** Why it would not resume, or why it could not be checked. */
  cause: string;
}

/** The result of `checkReplay`. */
export interface ReplayReport {
  /** Whether every job has passed. */
  ok: boolean;
  /** The number of jobs whose whole history the code has repeated. */
  passed: number;
  /** The jobs that would not resume. */
  diverged: ReplayProblem[];
  /** The jobs whose replay had to stop early, so that nothing is known about the rest. */
  unchecked: ReplayProblem[];
  /** For each queue, the number of these jobs by the version under which they run. */
  versions: Record<string, Record<number, number>>;
  /**
   * The number of the jobs that would not resume, by the `RUNSTATE_BUILD` that recorded their newest call. That is `''` for
   * a worker without one. It is absent if there are no such jobs.
   */
  builds?: Record<string, number>;
}

/** Runs a check in a context like that of a worker. `run` must be a new object, which no handler has finished. */
export async function runCheck(
  { handler }: QueueDefinition,
  check: Check,
  mode: CheckMode,
  run: Run,
  payload: unknown,
): Promise<Finding> {
  watchRequests();
  let input: unknown;
  try {
    input = await unpack(run.space, payload);
  } catch (error) {
    return { cause: (error as Error).message, isUncertain: true };
  }
  return outsideCalls(() =>
    check.run(mode, (execution) => {
      const call = new CallTracker();
      const { attempt, taskKey: key } = execution.job.delivery.message;
      const invoke = (): Promise<unknown> => call.invoke(handler!, undefined, [structuredClone(input)]);
      const begin = (): Promise<object> => Promise.resolve({ attempt, key });
      return usedRun.run(run, () => runCall(run, call, begin, () => runHandler(execution, invoke)));
    }),
  );
}

/** Returns what a worker would receive for a job. */
export function messageOf(task: Task): Partial<LeasedMessage['message']> {
  const { id: taskId, messageId: id, taskKey, scopeId, label, retryOf, originId } = task;
  const attempt = task.attempt + Number(task.state === 'PENDING');
  return { id, taskId, taskKey, scopeId, attempt, label, ...(retryOf && { retryOf }), ...(originId && { originId }) };
}

/** Returns the test that passes a running job's result on if a replay returns it too, and else throws `DivergedError`. */
export function resultCheck(
  queue: QueueDefinition,
  { space, message, lease }: LeasedMessage,
  run: Run,
): (result: unknown) => Promise<unknown> {
  const payload: unknown = structuredClone(message.payload); // now, because the handler may change its input
  return async (value) => {
    let expected;
    try {
      expected = canonicalJson(copyJson(value, 'result'));
    } catch {
      return value; // storing it fails the job with the cause
    }
    const check = new Check(space, message, queue.durable!, lease.proof.token);
    await check.load();
    const finding = await runCheck(queue, check, 'result', Run.admitted(space, await run.info()), payload);
    let { cause } = finding;
    if (finding.isUncertain) {
      const text = `checkReplay cannot check job ${message.taskId} of queue '${queue.name}': ${cause}`;
      space.session.warnOnce(text, `unchecked ${queue.name} ${cause}`);
      return value;
    }
    if (cause === undefined) {
      const again = canonicalJson(copyJson(finding.result, 'result'));
      if (again === expected) return value;
      cause = `it returns ${shorten(again, RESULT_CHARACTERS)} instead of ${shorten(expected, RESULT_CHARACTERS)}.`;
    }
    throw new DivergedError(
      `checkReplay: the job could not resume after a restart: ${cause} Make every tool a step, read changing values ` +
        "such as the time in steps, and do not let a step change the agent's context. For sessions and parallel calls, " +
        'see "Replayable handlers" in the manual.',
    );
  };
}

export async function checkReplay(session: Session, options: CheckReplayOptions): Promise<ReplayReport> {
  const { concurrency = 20, progress = true } = checkOptions(
    options,
    ['queues', 'concurrency', 'progress'],
    'checkReplay',
  );
  const queues = chooseQueues(session, options.queues, 'checkReplay').filter(({ durable }) => durable);
  if (queues.length === 0) {
    throw new ConfigError(
      'checkReplay: no queue has durable: true or is an agent; import the module that defines the handler',
    );
  }
  return new DeployCheck(progress).run(queues, checkCount(concurrency, 'concurrency'));
}

/** Checks the unfinished jobs of some queues. It holds one page of jobs, and the histories that it is replaying. */
class DeployCheck {
  readonly #report: ReplayReport = { ok: true, passed: 0, diverged: [], unchecked: [], versions: {} };
  #shownAt = now();

  constructor(private readonly progress: boolean) {}

  async run(queues: readonly QueueDefinition[], concurrency: number): Promise<ReplayReport> {
    const report = this.#report;
    this.#show("replaying the unfinished jobs. This runs their handlers' code, including tools that are not steps");
    for (const queue of queues) {
      report.versions[queue.name] ??= {};
      const tasks = unfinished(queue.run.space, queue.name); // an error ends it for all
      const checkEach = async (): Promise<void> => {
        for await (const task of tasks) await this.#check(queue, task);
      };
      await Promise.all(Array.from({ length: concurrency }, checkEach));
    }
    for (const [name, counts] of Object.entries(report.versions)) {
      const listed = Object.entries(counts).map(([version, count]) => `${count} of version ${version}`);
      this.#show(`jobs of queue '${name}': ${listed.join(', ') || 'none that has a history and is unfinished'}`);
    }
    this.#show(this.#counts());
    for (const [build, count] of Object.entries(report.builds ?? {}).sort()) {
      const jobs = `${count} ${count === 1 ? 'job' : 'jobs'}`;
      this.#show(build ? `keep build '${build}' for ${jobs}` : `keep the code without RUNSTATE_BUILD for ${jobs}`);
    }
    if (report.diverged[0]) {
      this.#show('with RUNSTATE_BUILD, such jobs wait for their build. See "Deploying changes" in the manual');
    }
    return report;
  }

  async #check(queue: QueueDefinition, task: Task): Promise<void> {
    const report = this.#report;
    const { space } = queue.run;
    const { id: taskId, messageId } = task;
    const check = new Check(space, messageOf(task), queue.durable!);
    let run, stored;
    try {
      await check.load().catch((error: unknown) => Promise.reject(lacksContent(taskId, error)));
      run = await runOf(space, task);
      stored = await space.call('GET /messages/{messageId}', { params: { messageId } }); // last, to know that the history is whole
    } catch (error) {
      if (error instanceof NotFoundError) return; // it has been deleted meanwhile
      throw error;
    }
    const newest = check.store.history.newestCall();
    if (!['PENDING', 'RUNNING'].includes(stored.state) || !newest) return;
    const { cause, isUncertain } = await runCheck(queue, check, 'history', Run.admitted(space, run), stored.payload);
    const [counts, { version }] = [report.versions[queue.name]!, check.store];
    counts[version] = (counts[version] ?? 0) + 1;
    if (cause === undefined) report.passed++;
    else {
      const problem = { jobId: taskId, queue: queue.name, cause: shorten(cause, CAUSE_CHARACTERS) };
      (isUncertain ? report.unchecked : report.diverged).push(problem);
      report.ok = false;
      const build = newest.body.build ?? '';
      if (!isUncertain) report.builds = { ...report.builds, [build]: (report.builds?.[build] ?? 0) + 1 };
      const verdict = isUncertain ? 'cannot be checked' : 'would not resume';
      this.#show(`job ${taskId} of queue '${queue.name}' ${verdict}: ${problem.cause}`);
    }
    if (now() >= this.#shownAt + PROGRESS_MS) {
      this.#shownAt = now();
      this.#show(`so far ${this.#counts()}`);
    }
  }

  #counts(): string {
    const { passed, diverged, unchecked } = this.#report;
    return `${passed} passed, ${diverged.length} diverged, ${unchecked.length} unchecked`;
  }

  #show(text: string): void {
    if (this.progress) process.stderr.write(`checkReplay: ${printable(text)}\n`);
  }
}

/** Yields the jobs of a queue that have a history, in all runs. A job can change its state between two listings. */
async function* unfinished(space: Space, name: string): AsyncGenerator<Task> {
  const mailboxId = (await space.call('GET /mailboxes', {})).mailboxes.find((each) => each.name === name)?.id;
  if (mailboxId === undefined) return;
  const seen = new Set<string>();
  for (const state of ['RUNNING', 'PENDING', 'RUNNING'] as const) {
    let cursor: string | undefined;
    do {
      const page = await space.call('GET /tasks', { query: { mailboxId, state, cursor } });
      cursor = page.nextCursor ?? undefined;
      yield* page.tasks.filter(({ id, steps }) => steps && !seen.has(id) && seen.add(id));
    } while (cursor !== undefined);
  }
}

/** Returns the run in which a job's handler works: its own under `use`, and otherwise the top-level one. */
async function runOf(space: Space, { scopeId, useRun }: Task): Promise<Wire<'ScopeView'>> {
  for (;;) {
    const run = await space.call('GET /scopes/{scopeId}', { params: { scopeId } });
    if (!run.parentId || (useRun && !run.group)) return run;
    scopeId = run.parentId;
  }
}
