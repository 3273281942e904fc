"""Named faults at named points of the program, so that tests can fail, hang or kill a node at an exact step.

A point is declared by the module that passes it; `tests/test_proofs.py` holds that each has a test. Nothing is switched
on unless a test or the `failpoints` option says so, and a point that is off costs one look into an empty dict. Points
stand where a real fault can strike (a disk, a clock, a network, a crash), and what they do is what the real fault does:
an OSError, a call that never returns, a SIGKILL, a message that is lost.

It must never be a way to change what a node does when nothing fails.
"""

import errno
import logging
import os
import signal
import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass

POINTS: dict[str, str] = {}  # name of every declared point -> what is about to happen there

Action = Callable[[str], object]

log = logging.getLogger("cluster.failpoints")


def declare(name: str, meaning: str) -> str:
    """Declare a point and return its name. Called once, at import, by the module that passes it."""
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
        log.warning("failpoint %s: stands still for %g s", point, seconds)
        time.sleep(seconds)

    return act


def _returning(what: object) -> Action:
    """For points whose passer does it itself, because it is about a value or a message."""
    return lambda point: what


ACTIONS: dict[str, Action] = {
    "fail": _raising(lambda text: OSError(errno.EIO, text)),
    "full": _raising(lambda text: OSError(errno.ENOSPC, text)),
    "memory": _raising(MemoryError),
    "recursion": _raising(RecursionError),
    "interrupt": _raising(KeyboardInterrupt),
    "hang": _hang,
    "kill": _kill,
    "drop": _returning("drop"),  # of a message: it is lost,
    "double": _returning("double"),  # comes twice,
    "late": _returning("late"),  # or comes after others that were sent later
}
NUMERIC_ACTIONS: dict[str, tuple[str, Callable[[float], Action]]] = {  # action:number, what the number is
    "stall": ("seconds", _stall),
    "step": ("milliseconds", lambda ms: _returning(int(ms))),  # of a clock
}


@dataclass
class _Trigger:
    """Acts from the first-th to the last-th time that the point is passed, counted from when it was armed."""

    action: Action
    first: int
    last: int
    passed: int = 0


class Failpoints:
    """The points that are switched on in one node."""

    def __init__(self, specs: Iterable[str] = ()) -> None:
        """specs: `point=action`, for measured actions `point=action:number`; `…@n` acts the n-th time that the point is
        passed (default: the first), `…@n-m` each time from the n-th to the m-th.

        Raises ValueError for an unknown point or action.
        """
        self._armed: dict[str, list[_Trigger]] = {}
        for spec in specs:
            point, _, rest = spec.partition("=")
            word, _, turns = rest.partition("@")
            first, _, last = (turns or "1").partition("-")
            action = _parse_action(word)
            if action is None or not first.isdecimal() or not (last or first).isdecimal():
                known = ", ".join([*ACTIONS, *(f"{name}:{unit}" for name, (unit, _) in NUMERIC_ACTIONS.items())])
                raise ValueError(f"failpoint {spec!r} is not point=action, …@n or …@n-m with an action of {known}")
            self.arm(point, action, int(first), int(last or first))

    def arm(self, point: str, action: Action, turn: int = 1, last: int | None = None) -> None:
        """Call `action(point)` the turn-th time that the point is passed from now on, and until the last-th (default:
        that once). A point may be armed several times.
        """
        if point not in POINTS:
            raise ValueError(f"failpoint {point!r} is unknown; there are {', '.join(sorted(POINTS))}")
        self._armed.setdefault(point, []).append(_Trigger(action, turn, last or turn))

    @property
    def enabled(self) -> bool:
        """Whether any is."""
        return bool(self._armed)

    def disarm(self, point: str) -> None:
        self._armed.pop(point, None)

    def reach(self, point: str) -> object:
        """Pass a point: does nothing, and returns None, unless it is switched on.

        What the passer itself has to do is returned: a word about a message, or a number.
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
    except (KeyError, ValueError):
        return None
