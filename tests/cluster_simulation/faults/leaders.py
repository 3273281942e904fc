"""Leader faults: a crash around the first entry of a term, a long pass, and one or several transfers."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any

from tests.cluster_simulation.faults.basic import STILL_S, Faults, Kind
from tests.cluster_simulation.harness.cluster import SimulatedCluster
from tests.cluster_simulation.harness.virtual_loop import NodeEnded

UNSENT, ON_ONE, UNANSWERED = "unsent", "on one follower", "committed and unanswered"
DIES = "leader dies, first entry {}"


class LeaderFaults(Faults):
    def __init__(self, cluster: SimulatedCluster, name: str) -> None:
        super().__init__(cluster, name)
        self._deaths: list[LeaderDeath] = []

    def kinds(self) -> dict[str, Kind]:
        return {
            "leadership handed over": self.hand_over,
            "leadership handed over three times": self.hand_over_three_times,
            "leader busy in one long pass": self.run_long_pass,
            **{DIES.format(moment): self._death(moment) for moment in (UNSENT, ON_ONE, UNANSWERED)},
        }

    def run_long_pass(self) -> bool:
        leader = self.cluster.leader()
        if leader is None or not leader.awake:
            return False
        leader.run_long_pass(self.rng.uniform(*self.rng.choice(STILL_S)))
        return True

    def hand_over(self) -> bool:
        leader = self.cluster.leader()
        if leader is None or not leader.core.transfer.begin(leader.clocks.monotonic(), lambda given_up: None):
            return False
        leader.core.schedule()
        return True

    def hand_over_three_times(self) -> None:
        async def work() -> None:
            for _ in range(3):
                self.hand_over()
                await asyncio.sleep(0.05)

        self.cluster.spawn(work())

    def _death(self, moment: str) -> Kind:
        """Arm a crash of the next leader, and count it when it happens. One at a time, so that some leaders survive."""

        def arm() -> bool:
            if not any(death.armed for death in self._deaths):
                self._deaths.append(LeaderDeath(self.cluster, moment))
            return False

        return arm

    def over(self) -> None:
        for death in self._deaths:
            death.disarm()
        self._deaths.clear()


class LeaderDeath:
    """Kills the next leader at a given stage of the first entry of its term."""

    def __init__(self, cluster: SimulatedCluster, moment: str) -> None:
        self._cluster = cluster
        self.moment = moment
        self.armed = True
        self._victim: tuple[str, int] | None = None  # (node, term)
        self._entry = 0
        self._lucky = ""
        cluster.network.filters.append(self._passes)

    def disarm(self) -> None:
        if self.armed:
            self.armed = False
            self._cluster.network.filters.remove(self._passes)

    def _die(self) -> None:
        """Kill the leader while it sends, so that the rest of its iteration does not run."""
        assert self._victim is not None
        self.disarm()
        self._cluster.seen[DIES.format(self.moment)] += 1
        self._cluster[self._victim[0]].kill()

    def _die_soon(self) -> None:
        """Kill the leader after the current iteration, including its sync."""
        victim = self._cluster[self._victim[0]] if self._victim is not None else None
        if self.armed and victim is not None and victim.replica is not None:
            with contextlib.suppress(NodeEnded):
                self._die()

    def _passes(self, sender: str, receiver: str, message: dict[str, Any]) -> bool:
        if not self.armed:
            return True
        if self._victim is None:
            if message["type"] != "append_entries" or not self._has_first_entry(message):
                return True
            self._victim, self._lucky = (sender, message["term"]), receiver
            self._entry = self._cluster[sender].core.state.no_op_index
            if self.moment == UNSENT:
                self._cluster.loop.call_soon(self._die_soon)
        leader, term = self._victim
        if message["term"] > term:
            self.disarm()
            return True
        if sender == leader and message["type"] == "append_entries":
            if self.moment == UNANSWERED:
                if message["commit_index"] >= self._entry:
                    self._die()
                return True
            return self.moment == ON_ONE and receiver == self._lucky
        if self.moment == ON_ONE and receiver == leader and message["type"] == "appended":
            if message["success"] and message["match_index"] >= self._entry:
                self._cluster.loop.call_soon(self._die_soon)
            return False
        return True

    @staticmethod
    def _has_first_entry(message: dict[str, Any]) -> bool:
        """Return whether the frame carries an entry of the leader's term that follows one of an earlier term."""
        terms = [term for term, _ in message["entries"]]
        return message["term"] in terms and message["prev_term"] != message["term"]
