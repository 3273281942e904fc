/** The ways to get a run: by its name, by its ID, or as a child. Validates their options and sends their requests. */

import { checkName, checkOptions, type Duration, durationMs, show } from '../config/arguments.js';
import { checkKey } from '../core/resources/lookup.js';
import { isPlainObject } from '../core/runtime/json.js';
import type { Space } from '../core/session/space.js';
import type { Wire } from '../core/transport/routes.js';
import { failingJob } from '../durable/state/routines.js';
import { ConfigError, NotFoundError } from '../errors.js';

const RUN_ID = /^scp_[0-9a-f]{20}$/;
const TAGS_MAX = 8;
const TAG_NAME = /^[\w.-]{1,64}$/;
const TAG_VALUE = /^.{1,128}$/su;

export interface RunOptions {
  /** How long after its creation the run ends. It has no effect on a run that already exists. */
  deadline?: Duration | undefined;
}

export interface ChildIdentity {
  /** Identifies a child among those of its parent. The key gives the same run, even an ended one, until it is purged. */
  key?: string | undefined;
  /** Up to 8 short strings that filter runs and group spending. They cannot change, and descendants inherit them. */
  tags?: Readonly<Record<string, string>> | undefined;
}

export type ChildOptions = RunOptions & ChildIdentity;

export interface ChildFields {
  key: string | undefined;
  tags: Record<string, string> | undefined;
}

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

/** Validates a key and tags, and returns them as request fields. */
export function childFields({ key, tags = {} }: ChildIdentity): ChildFields {
  if (!isPlainObject(tags) || Object.keys(tags).length > TAGS_MAX) {
    const example = "{ customer: 'acme' }";
    throw new ConfigError(
      `tags: must be an object of up to ${TAGS_MAX} strings, such as ${example}, not ${show(tags)}`,
    );
  }
  for (const [name, value] of Object.entries(tags)) {
    if (!TAG_NAME.test(name)) {
      throw new ConfigError(`tags: a name must have 1 to 64 letters, digits, '_', '.' or '-', not ${show(name)}`);
    }
    if (typeof value !== 'string' || !TAG_VALUE.test(value)) {
      throw new ConfigError(`tags.${name}: must be a string of 1 to 128 characters, not ${show(value)}`);
    }
  }
  return {
    key: key === undefined ? undefined : checkKey(key),
    tags: Object.keys(tags).length === 0 ? undefined : { ...tags },
  };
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

/** Joins or creates the run with this name. Throws ConfigError if a new run's name is the ID of another. */
export async function joinRun(space: Space, name: string, deadline: string | undefined): Promise<Wire<'ScopeView'>> {
  if (RUN_ID.test(name) && (await exists(space, name)) && !(await isNameInUse(space, name))) {
    throw failingJob(`run: '${name}' is the ID of a run, not a name. To open that run, call run({ id: '${name}' }).`);
  }
  return space.call('PUT /runs/{name}', { params: { name }, body: { deadline } });
}

async function exists(space: Space, scopeId: string): Promise<boolean> {
  try {
    await space.call('GET /scopes/{scopeId}', { params: { scopeId } });
  } catch (error) {
    if (error instanceof NotFoundError) return false;
    throw error;
  }
  return true;
}

async function isNameInUse(space: Space, name: string): Promise<boolean> {
  let cursor: string | undefined;
  do {
    const page = await space.call('GET /scopes', { query: { name, effective: 'ACTIVE', cursor } });
    if (page.scopes.some((run) => run.parentId === null)) return true;
    cursor = page.nextCursor ?? undefined;
  } while (cursor !== undefined);
  return false;
}
