/** `part`, which adds text of the program's own to a job's stream. */

import { checkName, checkWork, show } from '../config/arguments.js';
import { currentJob } from '../core/work/job-context.js';
import { Phase } from '../durable/state/attempt-end.js';
import { type Routine, routines } from '../durable/state/routines.js';
import { ConfigError } from '../errors.js';
import { warnIfUnstreamed } from '../runs/owners.js';
import { unstreamed } from '../streams/choices.js';
import type { Part } from '../streams/parts.js';

const UNPRINTABLE = /[\p{Cc}\p{Zl}\p{Zp}\p{Cs}]/u; // controls, line breaks, lone surrogates

export function part(name: string, fn: (write: (text: string) => void) => unknown): unknown {
  checkName(name, 'part');
  if (UNPRINTABLE.test(name)) throw new ConfigError(`part: must be a printable name, not ${show(name)}`);
  checkWork(fn, 'part');
  const owner = routines.getStore();
  if (owner === undefined) {
    warnIfUnrecorded(name);
    warnIfUnstreamed(name);
  }
  const opened = open(owner, name);
  const parts = new Map([[owner, opened]]);
  const write = (text: unknown): void => {
    if (typeof text !== 'string') {
      throw new ConfigError(`part '${name}': can write only a string, not ${show(text)}; convert it first`);
    }
    if (routines.getStore() === undefined) warnIfUnrecorded(name);
    const routine = routines.getStore() ?? owner;
    // A replay skips a finished step, and would reset the block's part without its text.
    if (!parts.has(routine)) parts.set(routine, open(routine, name));
    parts.get(routine)?.write(text);
  };
  const end = (): void => {
    const routine = routines.getStore();
    // An interrupt may have cut the block short, and the next attempt then continues the part.
    if (routine && !routine.execution.job.signal.aborted && routine.phase !== Phase.UNWINDING) opened?.end();
  };
  let result: unknown;
  try {
    result = fn(write);
  } finally {
    if (!isThenable(result)) end();
  }
  return isThenable(result) ? Promise.resolve(result).finally(end) : result;
}

function isThenable(value: unknown): boolean {
  return typeof (value as PromiseLike<unknown> | null | undefined)?.then === 'function';
}

function open(routine: Routine | undefined, name: string): Part | undefined {
  if (routine === undefined || unstreamed.getStore()) return undefined;
  const count = (routine.streamParts.get(name) ?? 0) + 1;
  routine.streamParts.set(name, count);
  return routine.execution.store.stream?.namedPart(routine.number, name, count);
}

function warnIfUnrecorded(name: string): void {
  const job = currentJob();
  if (!job?.streams) return;
  job.space.session.warnOnce(
    `job ${job.taskId}: text of part '${name}' can be lost, because the job's history does not cover the code that ` +
      'writes it, as in a `once` function. Write it in the handler or in a step.',
    `unrecorded part ${job.delivery.mailboxId}`,
  );
}
