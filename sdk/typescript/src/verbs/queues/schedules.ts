/** `Queue.schedule` and `Queue.unschedule`: timers with which the cluster itself sends a queue's jobs. */

import { type Abortable, checkName, checkOptions, show } from '../../arguments.js';
import { type Duration, durationMs } from '../../durations.js';
import { ConfigError } from '../../errors.js';
import { currentRun } from '../current-run.js';
import type { Run } from '../run.js';
import type { JobSettings } from './job-options.js';
import type { Address } from './jobs.js';

/** The name of each field of a cron expression, and the number of its values. */
const CRON_FIELDS = [
  ['minute', 60],
  ['hour', 24],
  ['day of month', 31],
  ['month', 12],
  ['day of week', 7],
] as const;

/** Pass either `cron` or `every`. */
export interface ScheduleOptions<I = unknown> extends Abortable {
  /** A five-field cron schedule, such as `'0 3 * * *'`, or a shorthand such as `'@daily'`. */
  cron?: string | undefined;
  /** An interval in whole seconds, such as `'15m'`. The first job is sent after one interval. */
  every?: Duration | undefined;
  /** The time zone for `cron`, such as `'Europe/Berlin'`. Defaults to UTC. */
  timeZone?: string | undefined;
  /** The input of every job, which may be `null`. Defaults to the scheduled time, as an RFC 3339 string. */
  input?: I | undefined;
}

/** What a schedule needs from a queue. */
interface Source {
  run: Run;
  name: string;
  jobs: JobSettings;
  address(run: Run, signal: AbortSignal | undefined): Promise<Address>;
  submitting<T>(signal: AbortSignal | undefined, submit: (address: Address) => Promise<T>): Promise<T>;
}

export async function schedule(queue: Source, name: string, options: ScheduleOptions): Promise<void> {
  checkName(name, 'schedule');
  const { input, signal } = checkOptions(options, ['cron', 'every', 'timeZone', 'input', 'signal'], 'schedule');
  const [fields, space] = [
    { ...recurrence(options), ...queue.jobs.scheduled(name, input), name },
    queue.run.space.pin(),
  ];
  await space.requireLevel(3, 'schedule', signal);
  await queue.submitting(signal, ({ scopeId, mailboxId, requirements, useRun }) =>
    space.call('POST /schedules', { body: { ...fields, scopeId, mailboxId, requirements, useRun }, signal }),
  );
  const field = oversteppedField(fields.cron);
  if (field === undefined) return;
  space.session.warnOnce(
    `schedule '${name}' of queue '${queue.name}': the step in the ${field} field of '${fields.cron}' exceeds that ` +
      "field's range, so it matches only the first value. For a longer interval, pass every instead of cron.",
  );
}

/** Returns the name of a field whose step is larger than its range. Cron restarts each step with its field. */
function oversteppedField(cron = ''): string | undefined {
  const texts = cron.trim().split(/\s+/);
  const steps = (text = ''): number[] => [...text.matchAll(/\/(\d+)/g)].map(([, step]) => Number(step));
  return CRON_FIELDS.find(([, size], index) => steps(texts[index]).some((step) => step > size))?.[0];
}

export async function unschedule(queue: Source, name: string, options: Abortable): Promise<boolean> {
  checkName(name, 'unschedule');
  const [{ signal }, space] = [checkOptions(options, ['signal'], 'unschedule'), queue.run.space.pin()];
  await space.requireLevel(3, 'unschedule', signal);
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
