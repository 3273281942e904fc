"""Confine the SDK's patches of pools, threads and queues to the simulated process whose copy has made them.

All copies patch the same classes, so one would otherwise hide the caller's context from the next.
"""

import asyncio
import queue
import threading
from concurrent.futures import ThreadPoolExecutor

from tests.sdk_simulation.world.kernel import KERNEL

PATCHES = "runstate.runs.patches"
QUEUES = [kind for module in (queue, asyncio) for kind in (module.Queue, module.LifoQueue, module.PriorityQueue)]
METHODS = [
    (ThreadPoolExecutor, "submit"),
    (ThreadPoolExecutor, "shutdown"),
    (threading.Thread, "start"),
    *((kind, name) for kind in QUEUES for name in ("_put", "_get")),
]

_originals = {}
_patched = {}  # by the module `PATCHES` of each copy


def confine_patches(modules):
    """Let a new copy of the SDK install its patches, which then apply only while its process runs."""
    for kind, name in METHODS:
        setattr(kind, name, _originals.setdefault((kind, name), getattr(kind, name)))
    modules[PATCHES].install()
    _patched[modules[PATCHES]] = {(kind, name): getattr(kind, name) for kind, name in METHODS}
    for kind, name in METHODS:
        setattr(kind, name, _dispatcher(kind, name))


def _dispatcher(kind, name):
    def dispatch(*args, **kwargs):
        modules = KERNEL.current.process.modules
        methods = _originals if modules is None else _patched[modules[PATCHES]]
        return methods[kind, name](*args, **kwargs)

    return dispatch
