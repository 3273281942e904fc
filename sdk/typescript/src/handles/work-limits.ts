/** A work limit caps the number of admitted, unfinished tasks that name it, in a run and its descendants. */

import { hasCode } from '../codes.js';
import { checkOptions } from '../config/arguments.js';
import type { Space } from '../core/session/space.js';
import type { Wire } from '../core/transport/routes.js';
import { ConflictError } from '../errors.js';

export type WorkLimit = Wire<'WorkLimitView'>;

/** Declares work limits. Available as `rs.workLimits`. */
export class WorkLimitsAPI {
  readonly #space: Space;

  /** @internal */
  constructor(space: Space) {
    this.#space = space;
  }

  /** Creates a work limit if the run has none of this name. Throws `ConflictError` if it exists with another maximum. */
  async ensure(name: string, options: { scopeId: string; maxOutstanding: number }): Promise<WorkLimit> {
    const { scopeId, maxOutstanding } = checkOptions(options, ['scopeId', 'maxOutstanding'], 'workLimits.ensure');
    try {
      return await this.#space.call('POST /work-limits', { body: { name, scopeId, maxOutstanding } });
    } catch (error) {
      if (!hasCode(error, 'FORBIDDEN')) throw error;
      // The API key cannot create a work limit, but it may use an existing one.
      const { workLimits } = await this.#space.call('GET /work-limits', {});
      const found = workLimits.find((limit) => limit.scopeId === scopeId && limit.name === name);
      if (found === undefined) throw error;
      if (found.maxOutstanding === maxOutstanding) return found;
      throw new ConflictError(
        `work limit '${name}' already exists with maxOutstanding ${found.maxOutstanding}, not ${maxOutstanding}. ` +
          'Pass that value, or use another name.',
        { status: 409, details: { differs: ['maxOutstanding'] } },
      );
    }
  }
}
