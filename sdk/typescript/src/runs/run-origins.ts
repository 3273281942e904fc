/** The ways to get a run: by its name, by its ID, or as a child. Validates their options and sends their requests. */

import { checkName, checkOptions, show } from '../config/arguments.js';
import { type Duration, durationMs } from '../config/durations.js';
import { isPlainObject } from '../core/runtime/json.js';
import type { Space } from '../core/session/space.js';
import type { Wire } from '../core/transport/routes.js';
import { ConfigError, NotFoundError } from '../errors.js';
import { type ChildIdentity, childFields, type ChildFields } from './child-fields.js';
import { joinRun } from './named-runs.js';

export interface RunOptions {
  /** How long after its creation the run ends. It has no effect on a run that already exists. */
  deadline?: Duration | undefined;
}

export type ChildOptions = RunOptions & ChildIdentity;

/** An origin of the kind `name` that has no name is the client's configured run. */
export type Origin =
  | { kind: 'name'; name?: string; deadlineMs?: number | undefined }
  | { kind: 'id'; id: string }
  | ({ kind: 'child'; name: string | undefined; deadlineMs: number | undefined; sharesCap?: true } & ChildFields);

/** Validates the arguments of `run`. */
export function runOrigin(given: unknown, options: RunOptions | undefined): Origin {
  if (!isPlainObject(given)) {
    const name = checkName(given, 'run');
    if (isPlainObject(options) && 'id' in options) throw new ConfigError('run: pass either a name or { id }, not both');
    return { kind: 'name', name, deadlineMs: deadlineMs(checkOptions(options ?? {}, ['deadline'], 'run')) };
  }
  const { id } = checkOptions(given, ['id'], 'run');
  if (typeof id !== 'string' || !/^\w{1,64}$/.test(id)) {
    throw new ConfigError(`id: must be the ID of a run, such as runId() returns, not ${show(id)}`);
  }
  if (options !== undefined) throw new ConfigError('run: { id } opens an existing run, so it takes no options');
  return { kind: 'id', id };
}

/** Validates the arguments of `child`. */
export function childOrigin(name: string | undefined, options: ChildOptions): Extract<Origin, { kind: 'child' }> {
  if (name !== undefined) checkName(name, 'child');
  checkOptions(options, ['key', 'tags', 'deadline'], 'child');
  return { kind: 'child', name, deadlineMs: deadlineMs(options), ...childFields(options) };
}

function deadlineMs({ deadline }: RunOptions): number | undefined {
  return deadline === undefined ? undefined : durationMs(deadline, 'deadline');
}

/** Returns whether the origin refers to the same run even after that has ended. */
export function isStable(origin: Origin): boolean {
  return origin.kind === 'id' || (origin.kind === 'child' && origin.key !== undefined);
}

/** Joins, creates or reads the run. `space` must be pinned. */
export async function openRun(space: Space, origin: Origin, parentId: string | undefined): Promise<Wire<'ScopeView'>> {
  if (origin.kind === 'id') return readRun(space, origin.id);
  const deadline = origin.deadlineMs === undefined ? undefined : await space.timestampAfter(origin.deadlineMs);
  if (origin.kind === 'child') {
    const body = {
      name: origin.name,
      parentId,
      deadline,
      key: origin.key,
      tags: origin.tags,
      sharesCap: origin.sharesCap,
    };
    return space.call('POST /scopes', { body });
  }
  return joinRun(space, origin.name ?? space.connection.config.run, deadline);
}

async function readRun(space: Space, scopeId: string): Promise<Wire<'ScopeView'>> {
  try {
    return await space.call('GET /scopes/{scopeId}', { params: { scopeId } });
  } catch (error) {
    if (!(error instanceof NotFoundError)) throw error;
    throw new NotFoundError(
      `failed to open run ${scopeId}: it does not exist in space ${space.id}, or has been purged; ` +
        'check the ID and the space, or start a run with run(name) or child(name)',
      error,
    );
  }
}
