"""Count the active agents of each organization.

An agent is a holder and session that has at least one lease in a space: a claim, a `once` key, pool units, a message or
a task. A waiter is not active, even if a claim was passed to it and it has not fetched the claim yet.

Several tables feed the same counters, so a lookup takes O(1). Like every index, the counters are derived from records
alone and do not depend on load order.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Generic, TypeAlias, TypeVar

from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.index_updates import States, TableObserver

R = TypeVar("R", bound=Record)
Agent: TypeAlias = tuple[str, str, str]  # space, holder, session


@dataclass(frozen=True, eq=False)
class AgentLeases(Generic[R]):
    """Declares that a table's records count as leases of an agent.

    Attributes:
        by: Returns the agent that holds a record, or None.
        leases: The number of leases per record. -1 cancels a lease that another table counts.
        states: See `indexes.Unique`.
        fixed: See `indexes.Unique`.
    """

    by: Callable[[R], Agent | None]
    leases: int = 1
    states: States = ()
    fixed: bool = False


@dataclass(frozen=True, eq=False)
class SpaceOwner(Generic[R]):
    """Declares which organization owns each space. `of` returns the space ID and the organization ID."""

    of: Callable[[R], tuple[str, str]]
    states: States = ()
    fixed: bool = True


class ActiveAgents:
    """Lease and agent counters, shared by all tables of a store.

    Attributes:
        held: (space, holder) to the number of leases per session.
        per_organization: Organization ID to the number of active agents.
    """

    def __init__(self) -> None:
        self.held: dict[tuple[str, str], dict[str, int]] = {}
        self.per_organization: dict[str, int] = {}
        self._owners: dict[str, str] = {}  # space to organization; a space not loaded yet counts under its own ID

    def is_active(self, space: str, holder: str, session: str | None = None) -> bool:
        """Return whether the session holds a lease. If `session` is None, check all sessions of the holder."""
        sessions = self.held.get((space, holder), {})
        return any(leases > 0 for name, leases in sessions.items() if session in (name, None))

    def add_leases(self, agent: Agent, leases: int) -> None:
        """Adjust an agent's lease count. Zero counts are dropped, so that equal records give equal counters."""
        space, holder, session = agent
        owner = space, holder
        sessions = self.held.get(owner)
        if sessions is None:
            sessions = self.held[owner] = {}
        before = sessions.get(session, 0)
        after = before + leases
        if after:
            sessions[session] = after
        else:
            del sessions[session]
            if not sessions:
                del self.held[owner]
        if (before > 0) != (after > 0):
            self._add_agents(self._owners.get(space, space), 1 if after > 0 else -1)

    def add_space(self, space: str, organization: str) -> None:
        """Register a space, and move the agents already counted for it to its organization."""
        self._owners[space] = organization
        if space in self.per_organization:
            self._add_agents(organization, self.per_organization.pop(space))

    def remove_space(self, space: str) -> None:
        """Unregister a space, which must have no active agents."""
        del self._owners[space]

    def _add_agents(self, organization: str, agents: int) -> None:
        working = self.per_organization.get(organization, 0) + agents
        if working:
            self.per_organization[organization] = working
        else:
            self.per_organization.pop(organization, None)


class AgentLeasesIndex(TableObserver):
    """Updates the agent counters from one table of leases."""

    def __init__(self, declared: AgentLeases[Any], agents: ActiveAgents) -> None:
        self.by, self.leases = declared.by, declared.leases
        self.agents, self.sums = agents, agents.held

    def on_insert(self, key: Any, old: Any, new: Any) -> None:
        agent = self.by(new)
        if agent is not None:
            self.agents.add_leases(agent, self.leases)

    def on_delete(self, key: Any, old: Any, new: Any) -> None:
        agent = self.by(old)
        if agent is not None:
            self.agents.add_leases(agent, -self.leases)

    def on_update(self, key: Any, old: Any, new: Any) -> None:
        before, after = self.by(old), self.by(new)
        if before == after:
            return
        if after is not None:
            self.agents.add_leases(after, self.leases)
        if before is not None:
            self.agents.add_leases(before, -self.leases)


class SpaceOwnerIndex(TableObserver):
    """Updates the agent counters from the table of spaces."""

    def __init__(self, declared: SpaceOwner[Any], agents: ActiveAgents) -> None:
        self.of = declared.of
        self.agents, self.sums = agents, agents.per_organization

    def on_insert(self, key: Any, old: Any, new: Any) -> None:
        self.agents.add_space(*self.of(new))

    def on_delete(self, key: Any, old: Any, new: Any) -> None:
        self.agents.remove_space(key)
