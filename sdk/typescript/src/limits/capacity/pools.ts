/** Pool requests, shared by pool handles and `slots`. */

import { withKey } from '../../core/resources/limit-keys.js';
import { operation, type Wire } from '../../core/transport/routes.js';
import type { Resource } from '../acquire.js';
import { isOverdue } from '../overdue-leases.js';

/** Describes `units` slots of a pool for `acquire`. */
export function poolSlots(
  label: string,
  permitId: string,
  scopeId: string,
  units: number,
  key: string | undefined,
): Resource<Wire<'UnitsGranted'>> {
  return {
    label: withKey(label, key),
    busyCode: 'CAPACITY_UNAVAILABLE',
    isLimit: true,
    target: { permitId, units, key },
    acquire: (fields) =>
      operation('POST /permits/{permitId}/acquire', { params: { permitId }, body: { ...fields, scopeId, units, key } }),
    renew: ({ grantId, token }) => operation('POST /grants/{grantId}/renew', { params: { grantId }, body: { token } }),
    release: ({ grantId, token }, observation) =>
      operation('POST /grants/{grantId}/release', { params: { grantId }, body: { token, observation } }),
    identity: ({ grantId }) => grantId,
    async holders(space) {
      const { grants } = await space.call('GET /permits/{permitId}', { params: { permitId }, query: { key } });
      return grants.filter((grant) => grant.scopeId === scopeId).map((grant) => ({ ...grant, identity: grant.id }));
    },
    async isBlockedByOverdue(space, signal) {
      const pool = await space.call('GET /permits/{permitId}', { params: { permitId }, query: { key }, signal });
      const now = await space.connection.transport.clusterTime(signal);
      const overdue = pool.grants.reduce((sum, grant) => sum + (isOverdue(grant, now) ? grant.units : 0), 0);
      return overdue > 0 && overdue + pool.unitsAvailable >= units;
    },
  };
}
