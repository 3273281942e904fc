"""Agents at work: clients, each a holder with its session, that hold something in a space by a lease.

A claim, a key that is run once, units of a pool, a message or task: whoever holds many of them is one agent. Who waits
or only asks is none, nor is one to whom a key was passed on in its line and who has yet to fetch it.

Several tables count into the same sums, so that it is told in one look whether somebody is at work, and how many are in
an organization. Derived from records alone like every index, in whatever order they come.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Generic, TypeAlias, TypeVar

from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.index_updates import States, TableObserver

R = TypeVar("R", bound=Record)
Agent: TypeAlias = tuple[str, str, str]  # space, holder, session


@dataclass(frozen=True, eq=False)
class AgentLeases(Generic[R]):
    """by: the agent that holds what a record stands for, None for nobody. things: how many, -1 takes one away.

    states, fixed: as of `indexes.Unique`.
    """

    by: Callable[[R], Agent | None]
    leases: int = 1
    states: States = ()
    fixed: bool = False


@dataclass(frozen=True, eq=False)
class SpaceOwner(Generic[R]):
    """of: a space and its organization. fixed: it never changes."""

    of: Callable[[R], tuple[str, str]]
    states: States = ()
    fixed: bool = True


class ActiveAgents:
    """held: how many things each session of a holder in a space holds. working: agents at work, by organization."""

    def __init__(self) -> None:
        self.held: dict[tuple[str, str], dict[str, int]] = {}
        self.per_organization: dict[str, int] = {}
        self._owners: dict[str, str] = {}  # of the spaces; one that has yet to come stands for its organization

    def is_active(self, space: str, holder: str, session: str | None = None) -> bool:
        """Whether an agent is at work, or any session of a holder."""
        sessions = self.held.get((space, holder), {})
        return any(things > 0 for name, things in sessions.items() if session in (name, None))

    def add_leases(self, agent: Agent, things: int) -> None:
        """An agent holds so many things more, or less. What is 0 is not kept, so that equal records have equal sums."""
        space, holder, session = agent
        place = space, holder
        sessions = self.held.get(place)
        if sessions is None:
            sessions = self.held[place] = {}
        before = sessions.get(session, 0)
        after = before + things
        if after:
            sessions[session] = after
        else:
            del sessions[session]
            if not sessions:
                del self.held[place]
        if (before > 0) != (after > 0):
            self._add_agents(self._owners.get(space, space), 1 if after > 0 else -1)

    def add_space(self, space: str, organization: str) -> None:
        """The space came, and whoever works there works for its organization."""
        self._owners[space] = organization
        if space in self.per_organization:
            self._add_agents(organization, self.per_organization.pop(space))

    def remove_space(self, space: str) -> None:
        """The space went, and nobody works there any more."""
        del self._owners[space]

    def _add_agents(self, organization: str, agents: int) -> None:
        working = self.per_organization.get(organization, 0) + agents
        if working:
            self.per_organization[organization] = working
        else:
            self.per_organization.pop(organization, None)


class AgentLeasesIndex(TableObserver):
    """Follows one of the tables that say who holds what."""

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
    """Follows the spaces."""

    def __init__(self, declared: SpaceOwner[Any], agents: ActiveAgents) -> None:
        self.of = declared.of
        self.agents, self.sums = agents, agents.per_organization

    def on_insert(self, key: Any, old: Any, new: Any) -> None:
        self.agents.add_space(*self.of(new))

    def on_delete(self, key: Any, old: Any, new: Any) -> None:
        self.agents.remove_space(key)
