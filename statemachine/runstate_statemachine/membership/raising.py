"""The entries by which a leader raises the feature level without deleting anything.

Level 2 begins to purge ended runs when a space is nearly full, and level 4 when memory is low. The operator of a
cluster at a lower level has not agreed to that, so `autoPurge` is first turned off in its spaces.
"""

import msgspec

from runstate_statemachine.core.cluster_record import level_of, member_ids
from runstate_statemachine.membership.feature_level import RaiseLevel
from runstate_statemachine.schema.log_entry import LOWEST_SERVED_LEVEL, OPERATOR, encode_operation
from runstate_statemachine.store.tables import Store
from runstate_statemachine.tenancy import spaces
from runstate_statemachine.tenancy.spaces import SPACES

SPACES_PER_ENTRY = 1000


def below_served_level(level: int) -> str:
    """Return why a node at this level serves nothing."""
    return (
        f"this node's data is at feature level {level}, but it serves only from level {LOWEST_SERVED_LEVEL}; it is "
        "catching up, or the leader cannot raise the level until all running nodes have been upgraded"
    )


def operations_towards(store: Store, level: int) -> list[bytes]:
    """Return the operations of the next entry on the way to a level that all members support.

    The first raises the level, and each further one turns `autoPurge` off in a space.
    They depend only on the state, so a new leader continues where the last one has stopped.
    """
    unprotected = _spaces_to_protect(store)
    if not unprotected:
        return [_raise_to(store, level)]
    changes = [_encode("spaces.change", {"spaceId": one, "settings": {"autoPurge": False}}) for one in unprotected]
    return [_raise_to(store, max(level_of(store), 2)), *changes]  # level 1 lacks the setting


def _spaces_to_protect(store: Store) -> list[str]:
    """Return the IDs of the spaces in which the next entry turns `autoPurge` off.

    The first entry has all that are nearly full, because their purges could begin right after it.
    """
    if level_of(store) >= 4:
        return []
    purging = [space for space in store.rows(SPACES).all() if space.settings.purges_automatically and not space.deleted]
    almost_full = {space.id for space in purging if spaces.is_almost_full(store, space)}
    return sorted(almost_full.union(sorted(space.id for space in purging)[:SPACES_PER_ENTRY]))


def _raise_to(store: Store, level: int) -> bytes:
    return _encode("cluster.raise-feature-level", RaiseLevel(level, dict.fromkeys(member_ids(store), level)))


def _encode(name: str, request: object) -> bytes:
    return encode_operation(name, "", OPERATOR, 0, None, msgspec.json.encode(request))
