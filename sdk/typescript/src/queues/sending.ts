/** Sends a job: its destination, its request, and the choice of its key. */

import { randomBytes, randomUUID } from 'node:crypto';
import { type Abortable, delayMs, type Duration, show } from '../config/arguments.js';
import { KEY_CHARACTERS } from '../core/identity/keys.js';
import { callStorage } from '../core/runtime/call-state.js';
import { retryWhileBusy } from '../core/session/batch.js';
import type { BodyOf, Wire } from '../core/transport/routes.js';
import { callingJob, type JobContext } from '../core/work/job-context.js';
import { type TraceFields, traceSend } from '../core/work/tracing.js';
import { writePrepared } from '../durable/engine/stored-values.js';
import { ConfigError, ConflictError, StoppedError } from '../errors.js';
import { sendJobAsStep } from '../runs/implicit-steps.js';
import { currentRun, followsUse, Run } from '../runs/run.js';
import { countCall, type Counts, increment } from '../runs/senders.js';
import { unstreamed } from '../streams/choices.js';
import { Job } from './jobs/job.js';
import { checkPriority, type JobRequest, JobSettings } from './options.js';

const SUFFIX_CHARACTERS = 16;
const SHARED_STATES = ['PENDING', 'RUNNING', 'FAILED']; // in which an equal input gets a job in a run with a key

type Submitted = Wire<'TaskSubmitted'> & { taskKey: string };
type Submit = (taskKey: string) => Promise<Submitted>;

/** The result of a `send` step. It has the job's key if that is not the key of the request. */
type Sent = [taskId: string, mailboxId: string, taskKey?: string];

const jobsOfBlock = callStorage<Counts>();

/** `priority` and `delay` have no effect on a job that already exists. */
export interface SendOptions extends Abortable {
  /**
   * Names the request, such as by the ID of an order or a message. In one run, one key is one job. Pass it if the request
   * can repeat.
   */
  key?: string | number | bigint | undefined;
  /** From -1,000,000 to 1,000,000. Jobs with a higher priority start first. Defaults to 0. */
  priority?: number | undefined;
  /** How long to wait before the job can start. */
  delay?: Duration | undefined;
}

/** The destination of a queue's jobs, and the resources that each requires. */
export interface Address {
  scopeId: string;
  mailboxId: string;
  requirements: Wire<'Requirements'> | undefined;
  /** Whether the queue has its own `retryDelaySeconds`. */
  hasRetryDelay: boolean;
  /** Whether an update of the queue has replaced the requirements that this program declares. */
  requirementsReplaced: boolean;
  /** Set if the jobs are sent under `use`, so that their handlers work in this run. */
  useRun: true | undefined;
}

/** What `send` and `gather` need from a queue. */
export interface Source {
  run: Run;
  name: string;
  jobs: JobSettings;
  sharesEqualInputs: boolean;
  submitting<T>(signal: AbortSignal | undefined, submit: (address: Address) => Promise<T>, run: Run): Promise<T>;
}

export async function sendJob(
  queue: Source,
  input: unknown,
  { key, priority, delay, signal }: SendOptions,
): Promise<Job> {
  const request = queue.jobs.request(queue.run.space, input, key == null ? undefined : checkSendKey(key));
  const space = queue.run.space.pin();
  checkPriority(priority);
  const ms = delay === undefined ? 0 : delayMs(delay, 'delay');
  let hadFailed = false;
  const hasKey = key != null || queue.sharesEqualInputs;
  const choice = hasKey ? undefined : new KeyChoice(request.taskKey, followsUse(queue.run));
  const submit = (address: Address, submissionId: string | undefined, taskKey: string): Promise<Submitted> =>
    traceSend(queue.name, async (trace, span) => {
      const { scopeId, mailboxId } = address;
      const { ttlMs } = queue.jobs;
      const fields = jobFields(request, address, callingJob(space), trace);
      const body = {
        ...fields,
        taskKey,
        ttlMs,
        submissionId,
        scopeId,
        mailboxId,
        priority,
        ...(ms > 0 && { delayMs: Math.ceil(ms) }),
      };
      const submitted = await retryWhileBusy(
        space,
        (options) => space.call('POST /tasks', { body, ...options }),
        signal,
      );
      span.set({ 'messaging.message.id': submitted.taskId });
      return { ...submitted, taskKey };
    });
  const send = async (address: Address, run: Run, stepId: string | undefined): Promise<Sent> => {
    await writePrepared(space, request.input, signal);
    // A resent request may find that its job has ended, and the queue may have a TTL that this definition lacks.
    const needsId = (queue.jobs.ttlMs ?? request.keyedBy) !== undefined || (await run.info()).key !== undefined;
    const submitAs = submit.bind(undefined, address, needsId ? (stepId ?? randomUUID()) : undefined);
    const job = await (choice?.submit(submitAs, run, stepId, signal) ?? submitAs(request.taskKey));
    hadFailed = job.state === 'FAILED' && !job.created;
    const { mailboxId } = address;
    return job.taskKey === request.taskKey ? [job.taskId, mailboxId] : [job.taskId, mailboxId, job.taskKey];
  };
  // If an import has not moved the job, only the history can have its result.
  const find = async ({ scopeId, mailboxId }: Address, [oldId, , taskKey = request.taskKey]: Sent): Promise<Sent> => {
    const { tasks } = await space.call('GET /tasks', { query: { scopeId, mailboxId, taskKey }, signal });
    return [tasks[0]?.id ?? `tsk_not_imported_${oldId}`, mailboxId];
  };
  const [taskId, mailboxId] = await sendJobAsStep<Sent>(`send:${queue.name}`, request.taskKey, {
    run: currentRun(queue.run),
    signal,
    send: (run, stepId) => queue.submitting(signal, (address) => send(address, run, stepId), run),
    find: (run, sent) => queue.submitting(signal, (address) => find(address, sent), run),
  });
  return new Job(space, taskId, { id: mailboxId }, hadFailed);
}

/** Returns the request fields of a job. */
export function jobFields(
  job: JobRequest,
  { requirements, useRun }: Address,
  sender: JobContext | undefined,
  trace: TraceFields,
): BodyOf<'POST /task-groups/{groupId}/tasks'> {
  return {
    ...job,
    requirements,
    useRun,
    parentId: sender?.taskId,
    unstreamed: unstreamed.getStore(),
    retriedAt: sender?.retriedAt,
    ...trace,
  };
}

/**
 * The key of a send to an agent that names none. Such a send is a new job, so the key of the input gets a suffix.
 *
 * Code that runs again must find its job, so the suffix depends on the sender:
 *
 * - In a durable job, it derives from the step of the send.
 * - In a plain job or a `once` function, it derives from that sender and from the number of its equal sends so far.
 * - In a run with a key, the whole request may have arrived twice. The first job for an input therefore has no suffix.
 * - Anywhere else, it is random.
 *
 * Create it before any `await`, because it counts the sends in their order.
 */
class KeyChoice {
  readonly #inputKey: string;
  readonly #sendId: string | undefined;
  readonly #jobsOfBlock: Counts | undefined;

  /** @param followsUse Whether the innermost `use` selects the job's run. */
  constructor(inputKey: string, followsUse: boolean) {
    this.#inputKey = inputKey;
    this.#sendId = countCall(inputKey);
    this.#jobsOfBlock = followsUse ? jobsOfBlock.getStore() : undefined;
  }

  /** Sends the job to `run`. Only a durable job has a `stepId`. */
  async submit(submit: Submit, run: Run, stepId: string | undefined, signal?: AbortSignal): Promise<Submitted> {
    const sendId = stepId ?? this.#sendId;
    if (sendId === undefined && (await run.info()).key !== undefined)
      return this.#submitForRequest(submit, run, signal);
    return submit(`${this.#inputKey}-${(sendId ?? randomBytes(16).toString('hex')).slice(0, SUFFIX_CHARACTERS)}`);
  }

  /** If an equal input has been answered, only the `use` block that got that job can know that this one is new. */
  async #submitForRequest(submit: Submit, run: Run, signal: AbortSignal | undefined): Promise<Submitted> {
    const inputKey = this.#inputKey;
    const counts = this.#jobsOfBlock ?? new Map<string, number>();
    const count = counts.get(inputKey) ?? 0;
    const earlier = count > 0 ? await submit(nthKey(inputKey, count)) : undefined;
    if (earlier && SHARED_STATES.includes(earlier.state)) return earlier;
    let job: Submitted;
    try {
      job = await submit(nthKey(inputKey, count + 1));
    } catch (error) {
      if (earlier && error instanceof StoppedError) return earlier;
      throw error;
    }
    if (!(job.sameSubmission || SHARED_STATES.includes(job.state))) await refuseIfActive(run, job.taskId, signal);
    counts.set(inputKey, Math.max(counts.get(inputKey) ?? 0, count + 1));
    return job;
  }
}

/** Returns a function that runs the code of one `use` block, whose sends share their counts. */
export function countingSends(): <T>(task: () => T) => T {
  const counts: Counts = new Map();
  return (task) => jobsOfBlock.run(counts, task);
}

async function refuseIfActive(run: Run, taskId: string, signal: AbortSignal | undefined): Promise<void> {
  const { id: scopeId, key } = await run.info();
  const { effective } = await run.space.call('GET /scopes/{scopeId}', { params: { scopeId }, signal });
  if (effective !== 'ACTIVE') return;
  throw new ConflictError(
    `failed to send the job: run ${scopeId} (key ${show(key)}) has had an equal input, whose job ${taskId} has ended. ` +
      'This can be a new request, or the same one again. Pass key to `send`, such as the ID of the message or the request.',
    { details: { reason: 'needs_key', taskId } },
  );
}

/** Returns the `key` of `send` as text. */
function checkSendKey(key: unknown): string {
  if (typeof key === 'bigint' || Number.isSafeInteger(key)) return String(key);
  if (typeof key === 'string' && key !== '' && [...key].length <= KEY_CHARACTERS) return key;
  throw new ConfigError(`key: must be a string of 1 to ${KEY_CHARACTERS} characters or an integer, not ${show(key)}`);
}

/** Gives each request of one `gather` a key of its own. Their run is new, or belongs to the call's name. */
export function numberEqualRequests<T extends { taskKey: string }>(requests: T[]): T[] {
  const counts: Counts = new Map();
  return requests.map((request) => ({
    ...request,
    taskKey: nthKey(request.taskKey, increment(counts, request.taskKey)),
  }));
}

function nthKey(inputKey: string, number: number): string {
  return number === 1 ? inputKey : `${inputKey}-${number}`;
}
