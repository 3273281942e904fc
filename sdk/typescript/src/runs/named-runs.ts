/** Joins a run by its name, for both handles and verbs. */

import type { Space } from '../core/session/space.js';
import type { Wire } from '../core/transport/routes.js';
import { failingJob } from '../durable/state/refusing.js';
import { NotFoundError } from '../errors.js';

const RUN_ID = /^scp_[0-9a-f]{20}$/;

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
