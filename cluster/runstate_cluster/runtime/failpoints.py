"""Failpoints: named places at which a test can make a node fail, hang or die.

Each module declares its own failpoints, and `tests/test_proofs.py` checks that every one has a test. They are off
unless a test or the `failpoints` option enables them. A disabled failpoint costs one check of an empty dict.

A failpoint marks a place where a real disk, clock, network or process fault can occur, and imitates that fault: an
OSError, a call that never returns, a SIGKILL or a lost message. Never use one to change fault-free behavior.
"""

import errno
import logging
import os
import signal
import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass

POINTS: dict[str, str] = {}  # failpoint name -> description

Action = Callable[[str], object]

log = logging.getLogger("cluster.failpoints")


def declare(name: str, meaning: str) -> str:
    """Declare a failpoint and return its name. Call once, at import time."""
    assert name not in POINTS, f"failpoint {name} is declared twice"
    POINTS[name] = meaning
    return name


def _raising(make: Callable[[str], BaseException]) -> Action:
    def act(point: str) -> None:
        raise make(f"failpoint {point}")

    return act


def _hang(point: str) -> None:
    threading.Event().wait()


def _kill(point: str) -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def _stall(seconds: float) -> Action:
    def act(point: str) -> None:
        log.warning("failpoint %s: stalling for %g s", point, seconds)
        time.sleep(seconds)

    return act


def _returning(what: object) -> Action:
    """Make an action that returns a value, for faults that the calling code must carry out itself."""
    return lambda point: what


ACTIONS: dict[str, Action] = {
    "fail": _raising(lambda text: OSError(errno.EIO, text)),
    "full": _raising(lambda text: OSError(errno.ENOSPC, text)),
    "memory": _raising(MemoryError),
    "recursion": _raising(RecursionError),
    "interrupt": _raising(KeyboardInterrupt),
    "hang": _hang,
    "kill": _kill,
    "drop": _returning("drop"),  # the message is lost
    "double": _returning("double"),  # the message is delivered twice
    "late": _returning("late"),  # the message is delivered after later ones
}
NUMERIC_ACTIONS: dict[str, tuple[str, Callable[[float], Action]]] = {  # name -> (unit, action factory)
    "stall": ("seconds", _stall),
    "step": ("milliseconds", lambda ms: _returning(int(ms))),  # steps a clock
}


@dataclass
class _Trigger:
    """Runs an action from the `first` to the `last` hit of a failpoint, counted from when it was armed."""

    action: Action
    first: int
    last: int
    passed: int = 0


class Failpoints:
    """The failpoints that are enabled in one node."""

    def __init__(self, specs: Iterable[str] = ()) -> None:
        """Arm failpoints from specifications of the form `point=action` or `point=action:number`.

        An action runs on the first hit by default. The suffix `@n` selects the n-th hit, and `@n-m` hits n to m.

        Raises ValueError for an unknown failpoint or action.
        """
        self._armed: dict[str, list[_Trigger]] = {}
        for spec in specs:
            point, _, rest = spec.partition("=")
            word, _, hits = rest.partition("@")
            first, _, last = (hits or "1").partition("-")
            action = _parse_action(word)
            if action is None or not first.isdecimal() or not (last or first).isdecimal():
                known = ", ".join([*ACTIONS, *(f"{name}:{unit}" for name, (unit, _) in NUMERIC_ACTIONS.items())])
                raise ValueError(f"failpoint {spec!r} must be point=action[@n[-m]] with an action of {known}")
            self.arm(point, action, int(first), int(last or first))

    def arm(self, point: str, action: Action, first: int = 1, last: int | None = None) -> None:
        """Call `action(point)` on hits `first` to `last` from now on. `last` defaults to `first`.

        A failpoint can be armed several times.
        """
        if point not in POINTS:
            raise ValueError(f"failpoint {point!r} is unknown; choose from {', '.join(sorted(POINTS))}")
        self._armed.setdefault(point, []).append(_Trigger(action, first, last or first))

    @property
    def enabled(self) -> bool:
        """Whether any failpoint is armed."""
        return bool(self._armed)

    def disarm(self, point: str) -> None:
        self._armed.pop(point, None)

    def reach(self, point: str) -> object:
        """Hit a failpoint, and run its action if one is due.

        Returns None, or a value that the caller must act on: "drop", "double", "late" or a clock step.
        """
        if not self._armed or point not in self._armed:
            return None
        acting = None
        for armed in list(self._armed[point]):
            armed.passed += 1
            if armed.passed >= armed.first:
                acting = armed.action
            if armed.passed >= armed.last:
                self._armed[point].remove(armed)
        if not self._armed[point]:
            del self._armed[point]
        return None if acting is None else acting(point)


def _parse_action(word: str) -> Action | None:
    name, _, number = word.partition(":")
    if name in ACTIONS and not number:
        return ACTIONS[name]
    try:
        return NUMERIC_ACTIONS[name][1](float(number))
    except KeyError, ValueError:
        return None
