"""Leadership handed over, at the leader that gives it up (thesis 3.10).

While it is under way no new operation is appended; they wait. Once the target holds the whole log it is asked, once, to
stand for election at once. If it does not lead within one election timeout the handover is undone and work goes on.
"""

import logging
import random
from collections.abc import Callable

from cluster.engine import Engine
from cluster.frames import Transfer
from cluster.intake import Intake
from cluster.outbox import Outbox
from cluster.replication import Replication

log = logging.getLogger("cluster.handover")


class Handover:
    def __init__(
        self,
        engine: Engine,
        outbox: Outbox,
        replication: Replication,
        intake: Intake,
        rng: random.Random,
        longest_s: float,
    ) -> None:
        self._engine = engine
        self._outbox = outbox
        self._replication = replication
        self._intake = intake
        self._rng = rng
        self._longest_s = longest_s
        self._target: str | None = None
        self.undone = ""  # why the last one was
        self._asked = False
        self._ends_at = 0.0
        self._on_end: Callable[[bool], None] = lambda _: None

    def refusal(self, now: float, target: str | None = None) -> str | None:
        """Why there is none to this follower (None: to any); None when it can begin."""
        if not self._engine.is_leader:
            return f"{self._engine.node_id} does not lead"
        if self._target is not None:
            return f"leadership is being handed over to {self._target} already"
        candidates = self._candidates(now)
        if target is None:
            return None if candidates else "no other member that counts follows at the moment"
        if target not in candidates:
            return f"{target} does not follow at the moment, or does not count"
        return None

    def _candidates(self, now: float) -> list[str]:
        """The listed followers that answer, the one with the longest log last."""
        match_index = {node: progress.match_index for node, progress in self._replication.progress.items()}
        answering = self._replication.answered_since(now - self._longest_s)
        return sorted(filter(self._engine.is_connected, answering), key=lambda node: (match_index[node], node))

    def begin(self, now: float, on_end: Callable[[bool], None], target: str | None = None) -> bool:
        """Hand over to this follower (None: to the one that is furthest). Returns whether that can begin (`refusal`).

        on_end: then called once, with whether leadership was given up.
        """
        if self.refusal(now, target) is not None:
            return False
        self._target = target or self._candidates(now)[-1]
        self._asked = False
        self._ends_at = now + self._longest_s
        self._on_end = on_end
        self._intake.paused = True
        log.info("handing leadership over to %s", self._target)
        return True

    def turn(self) -> None:
        """Ask the target once it has everything."""
        target = self._target
        if target is not None and not self._asked and self._replication.is_caught_up(target):
            self._asked = True
            engine = self._engine
            self._outbox.put(target, Transfer(engine.term, self._rng.getrandbits(62) | 1, engine.last_index))

    def tick(self, now: float) -> None:
        """Undo a handover that takes too long, or whose target is gone."""
        target = self._target
        if target is not None and (now >= self._ends_at or not self._engine.is_connected(target)):
            self.undone = f"{target} did not take over in time; {self._engine.node_id} leads on"
            log.warning("%s", self.undone)
            self._intake.paused = False
            self._end(False)

    def stop(self) -> None:
        """This node leads no more."""
        if self._target is not None:
            self._end(True)

    def _end(self, given_up: bool) -> None:
        self._target = None
        self._on_end(given_up)
