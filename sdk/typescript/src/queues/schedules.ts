/** `Queue.schedule` and `Queue.unschedule`: timers with which the cluster itself sends a queue's jobs. */

import { type Abortable, checkName, checkOptions, type Duration, durationMs, show } from '../config/arguments.js';
import { writePrepared } from '../durable/engine/stored-values.js';
import { ConfigError } from '../errors.js';
import { currentRun, type Run } from '../runs/run.js';
import type { JobSettings } from './options.js';
import type { Address } from './sending.js';

/** Pass either `cron` or `every`. */
export interface ScheduleOptions<I = unknown> extends Abortable {
  /** A five-field cron schedule, such as `'0 3 * * *'`, or an alias such as `'@daily'`. */
  cron?: string | undefined;
  /** An interval in whole seconds, such as `'15m'`. The first job is sent after one interval. */
  every?: Duration | undefined;
  /** The time zone for `cron`, such as `'Europe/Berlin'`. Defaults to UTC. */
  timeZone?: string | undefined;
  /** The input of every job, which may be `null`. Defaults to the time in `timeZone`, as an RFC 3339 string. */
  input?: I | undefined;
}

/** What a schedule needs from a queue. */
interface Source {
  run: Run;
  jobs: JobSettings;
  address(run: Run, signal: AbortSignal | undefined): Promise<Address>;
  submitting<T>(signal: AbortSignal | undefined, submit: (address: Address) => Promise<T>): Promise<T>;
}

export async function schedule(queue: Source, name: string, options: ScheduleOptions): Promise<void> {
  checkName(name, 'schedule');
  const { input, signal } = checkOptions(options, ['cron', 'every', 'timeZone', 'input', 'signal'], 'schedule');
  const [fields, space] = [
    { ...recurrence(options), ...queue.jobs.scheduled(queue.run.space, name, input), name },
    queue.run.space.pin(),
  ];
  await writePrepared(space, fields.input, signal);
  await queue.submitting(signal, ({ scopeId, mailboxId, requirements, useRun }) =>
    space.call('POST /schedules', { body: { ...fields, scopeId, mailboxId, requirements, useRun }, signal }),
  );
}

export async function unschedule(queue: Source, name: string, options: Abortable): Promise<boolean> {
  checkName(name, 'unschedule');
  const [{ signal }, space] = [checkOptions(options, ['signal'], 'unschedule'), queue.run.space.pin()];
  const { scopeId, mailboxId } = await queue.address(currentRun(queue.run), signal);
  return (await space.call('POST /schedules/cancel', { body: { scopeId, mailboxId, name }, signal })).cancelled;
}

function recurrence({ cron, every, timeZone }: ScheduleOptions): {
  cron?: string;
  timeZone?: string;
  everySeconds?: number;
} {
  if ((cron === undefined) === (every === undefined)) {
    throw new ConfigError("schedule: pass either cron, such as '0 3 * * *', or every, such as '15m'");
  }
  if (every === undefined) return { cron, timeZone };
  if (timeZone !== undefined) throw new ConfigError('schedule: timeZone applies only to cron; omit it with every');
  const everySeconds = durationMs(every, 'every') / 1000;
  if (!Number.isInteger(everySeconds) || everySeconds < 1) {
    throw new ConfigError(`every: must be whole seconds, 1 or more, not ${show(every)}`);
  }
  return { everySeconds };
}
