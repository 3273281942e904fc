/** Replays an exported job. This is a replay check whose cluster is the file, and which notes each model request. */

import { devNull } from 'node:os';
import { checkFlag, checkOptions, show } from '../config/arguments.js';
import { refuseInCheck } from '../core/runtime/call-state.js';
import { instant } from '../core/runtime/clock.js';
import { isPlainObject, parse, toJson } from '../core/runtime/json.js';
import { Session, standIn } from '../core/session/session.js';
import type { Operation } from '../core/transport/routes.js';
import type { Reply } from '../core/transport/transport.js';
import { Check } from '../durable/check.js';
import { shorten } from '../durable/history/content.js';
import { ALL_MESSAGES, changedParts, describe, digest, type MadeRequest } from '../durable/history/divergence.js';
import { type ExportedJob, read } from '../durable/history/job-file.js';
import { FORMAT, HANDLER, type HistoryRecord } from '../durable/history/rules.js';
import { ConfigError, DivergedError, NotFoundError } from '../errors.js';
import { definitionOf, type Queue, type QueueDefinition } from '../queues/queue.js';
import { messageOf, runCheck } from '../queues/worker/replay-check.js';
import { Run } from '../runs/run.js';

const SHOWN_CHARACTERS = 4000;
const OFFLINE = 'offline'; // the API key, and the ID of the space

export interface ReplayOptions {
  /** If false, a request with other instructions or settings gets its recorded response, and is `missing`. */
  strict?: boolean | undefined;
}

/** A model request whose hash is in the history, with a response. So the job has sent exactly this. */
export interface SentRequest {
  /** Its number in `job.steps()`, which `fork` takes. */
  step: number;
  model: string;
  /** The JSON that the provider's client has written. */
  body: Record<string, unknown>;
}

/** A model call for which a replay cannot show what was sent. */
export interface MissingRequest {
  /** Its number in `job.steps()`, if it has a record. */
  step: number | undefined;
  model: string;
  reason: 'in_step' | 'discarded' | 'changed' | 'unanswered' | 'unrecorded';
  /** The request that the current code makes there. The job may never have sent it. */
  unverifiedBody: Record<string, unknown> | undefined;
}

/** The result of `testing.replay`. */
export interface ReplayedJob<R = unknown> {
  /** What the handler has returned, unless there is an `error`. */
  result: R | undefined;
  /** For a job that has not succeeded, why the handler has stopped after its last record. */
  error: string | undefined;
  /** The requests that the job has sent, in the order of its history. */
  requests: SentRequest[];
  /** Its other model calls. */
  missing: MissingRequest[];
}

export async function replay<I, R>(
  agent: Queue<I, R>,
  path: string,
  options: ReplayOptions = {},
): Promise<ReplayedJob<R>> {
  const { strict = true } = checkOptions(options, ['strict'], 'testing.replay');
  checkFlag(strict, 'strict');
  const queue = definitionOf(agent);
  if (queue?.handler === undefined || queue.durable === undefined) {
    throw new ConfigError(`replay: needs an agent or a durable queue that has a handler, not ${show(agent)}`);
  }
  const file = await read(path);
  if (file.queue !== queue.name) {
    throw new ConfigError(`replay: ${path} has a job of queue '${file.queue}', not of '${queue.name}'`);
  }
  if ((file.historyFormat ?? 0) > FORMAT) {
    throw new ConfigError(`replay: a later SDK has recorded the job in ${path}; upgrade this one`);
  }
  const session = new Session(queue.run.space.session.options);
  session.configure({ apiKey: OFFLINE, spaceId: OFFLINE, baseUrl: 'https://offline.invalid', proxy: 'none' });
  // A send needs a store for a large input, although its replay writes nothing.
  if (file.payloads && !session.connection.config.payloadStore) session.configure({ payloadStore: devNull });
  session.connection.exportedPayloads = file.payloads;
  const request = readerOf(file);
  Object.assign(session.connection.transport, {
    request,
    read: request,
    clusterTime: () => Promise.resolve(Date.now()),
  });
  return standIn.run(session.connection, () => replayFile<R>(queue, file, strict));
}

/** Returns what answers the reads of a replay from a file, in place of a transport. */
function readerOf(file: ExportedJob): (operation: Operation) => Promise<Reply> {
  const { job, records, subAgents } = file;
  const history = { ...file, lastRecord: records.at(-1)?.number ?? 0, recordCount: records.length, bytes: 0 };
  const bodies = new Map<string, object>([job, ...subAgents].map((each) => [`/tasks/${each.id}`, each]));
  bodies.set(`/tasks/${job.id}/steps`, history);
  return (operation) =>
    Promise.try(() => {
      const path = operation.path.replace(`/v1/spaces/${OFFLINE}`, '').split('?')[0]!;
      if (bodies.has(path)) return { status: 200, body: bodies.get(path), sentAt: instant(), inDoubt: false };
      // The history outlasts a deleted job or run, so a replay can do without those.
      if (!/^\/(tasks|scopes)\/[^/]+$/.test(path)) refuseInCheck(`reads ${path} from the cluster`);
      throw new NotFoundError(`an exported job does not have ${path}`);
    });
}

async function replayFile<R>(queue: QueueDefinition, file: ExportedJob, strict: boolean): Promise<ReplayedJob<R>> {
  const { space } = queue.run;
  const { job, runs, input } = file;
  const check = new Check(space, messageOf(job), queue.durable!);
  await check.load();
  check.store.history.endState = job.state;
  const run = Run.admitted(space, runs.at(job.useRun ? 0 : -1)!);
  const { cause, result } = await runCheck(queue, check, 'result', run, input);

  const failed = `failed to replay job ${job.id}`;
  const { execution, error } = check;
  if (!execution?.replays.has(HANDLER)) throw new ConfigError(`${failed}: ${cause}`);
  const made = execution.requests!;
  const guess = made.find(({ guessed }) => guessed);
  if (strict && guess) {
    throw new DivergedError(
      `${failed}: ${describe(guess.record!)} has the same messages, but other instructions or settings. To allow ` +
        `that, pass { strict: false }.\n${showChange(guess.record!, guess)}`,
    );
  }
  const { awaited } = execution.replays.get(HANDLER)!;
  if (cause !== undefined && (awaited || job.state === 'SUCCEEDED')) {
    const instead = made.find(({ record }) => !record);
    const change = instead && awaited?.kind === 'model' ? `\n${showChange(awaited, instead)}` : '';
    throw new DivergedError(`${failed}: ${cause}${change}`, error instanceof DivergedError ? {} : { cause: error });
  }
  return { result: result as R | undefined, error: cause, ...sortCalls(file, made) };
}

/** Returns the requests that the history proves, and all other calls. */
function sortCalls(file: ExportedJob, made: MadeRequest[]): Pick<ReplayedJob, 'requests' | 'missing'> {
  const byStep = new Map(made.map((each) => [each.record?.number, each]));
  const requests: SentRequest[] = [];
  const missing: MissingRequest[] = [];
  for (const row of file.records.filter(({ kind }) => kind === 'model')) {
    const call = { step: row.number, model: row.name ?? '' };
    const request = byStep.get(row.number);
    if (request === undefined) {
      const isInStep = row.body !== undefined && (row.parent ?? HANDLER) !== HANDLER;
      missing.push({ ...call, reason: isInStep ? 'in_step' : 'discarded', unverifiedBody: undefined });
    } else if (request.guessed || request.record!.body.status === undefined) {
      // Without a status, a meter may have refused it.
      missing.push({ ...call, reason: request.guessed ? 'changed' : 'unanswered', unverifiedBody: bodyOf(request) });
    } else requests.push({ ...call, body: bodyOf(request) });
  }
  for (const request of made.filter(({ record }) => !record)) {
    missing.push({ step: undefined, model: request.call.name, reason: 'unrecorded', unverifiedBody: bodyOf(request) });
  }
  return { requests, missing };
}

function bodyOf({ content }: MadeRequest): Record<string, unknown> {
  return parse(content) as Record<string, unknown>;
}

/** Returns the smallest part of a request that is known to contain its difference from a record. */
function showChange(record: HistoryRecord, request: MadeRequest): string {
  const changed = changedParts(record, digest(request.call));
  const parts = Object.entries(request.call.parts!()).filter(
    ([name]) => changed.includes(name) && name !== ALL_MESSAGES,
  );
  const { tools, ...body } = bodyOf(request);
  for (const name of ['messages', 'input', 'contents']) {
    const messages = body[name];
    if (changed.length === 0 && Array.isArray(messages)) body[name] = messages.filter(isInstruction);
  }
  const shown = parts.length > 0 ? Object.fromEntries(parts) : { ...body, tools }; // they are long, so they come last
  return `The history has only hashes of the old request. The new one has: ${shorten(toJson(shown), SHOWN_CHARACTERS)}`;
}

function isInstruction(message: unknown): boolean {
  return isPlainObject(message) && (message.role === 'system' || message.role === 'developer');
}
