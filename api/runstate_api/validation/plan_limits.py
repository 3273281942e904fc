"""Look up the payload size limit of a space's plan in this node's state.

That state may lag. A rejected request is checked again after a ReadIndex. A request accepted under an older, higher
limit arrived before the new limit was in force on every node.
"""

from runstate_api.core.replica import Replica
from runstate_statemachine.schema.types import PAYLOAD_BYTES_MAX
from runstate_statemachine.tenancy.organizations import ORGANIZATIONS
from runstate_statemachine.tenancy.spaces import SPACES


class PlanLimits:
    def __init__(self, replica: Replica) -> None:
        self._replica = replica

    def payload_bytes_max(self, space_id: str) -> int:
        store = self._replica.machine.store
        space = store.rows(SPACES).get(space_id)
        organization = None if space is None else store.rows(ORGANIZATIONS).get(space.organization_id)
        bound = None if organization is None else organization.plan.payload_bytes
        return PAYLOAD_BYTES_MAX if bound is None else min(bound, PAYLOAD_BYTES_MAX)
