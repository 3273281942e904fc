"""Drop, duplicate or delay individual frames of any type while their connection stays open."""

from __future__ import annotations

from runstate_cluster.replica.inbox import RECEIVED
from tests.cluster_simulation.faults.basic import Faults, Kind

WORDS = {"drop": "frame lost", "double": "frame doubled", "late": "frame late"}
KINDS_AT_ONCE = 3  # several, because most frame types are rare


class FrameFaults(Faults):
    def kinds(self) -> dict[str, Kind]:
        return {name: lambda word=word: self.arm(word) for word, name in WORDS.items()}  # type: ignore[misc]

    def arm(self, word: str) -> bool:
        """Arm faults for a few frame types on one node. A fault is counted when a matching frame arrives."""
        node, seen = self.running(), self.cluster.seen

        def act(point: str) -> str:
            seen[WORDS[word]] += 1
            return word

        if node is not None:
            for kind in self.rng.sample(sorted(RECEIVED), KINDS_AT_ONCE):
                node.core._failpoints.arm(RECEIVED[kind], act, self.rng.randint(1, 4))
        return False

    def over(self) -> None:
        for node in self.cluster.nodes.values():
            if node.begun:
                for point in RECEIVED.values():
                    node.core._failpoints.disarm(point)
