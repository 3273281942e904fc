"""Import the Python SDK once for each simulated process, because about 35 of its globals belong to a process."""

import importlib
import importlib.util
import sys
from pathlib import Path

from tests.sdk_simulation.world.network import connect_sdk
from tests.sdk_simulation.world.patches import seed_hashes
from tests.sdk_simulation.world.process_patches import confine_patches
from tests.sdk_simulation.world.waiting import Lock, SharedStateLock

PER_PROCESS = ("runstate.", "tests.generator.interpreter.")


def import_copy(folder, server, *others):
    """Import the SDK in `folder` anew, and the modules named by `others`. Return the modules of this copy by name."""
    for name in _copied():
        del sys.modules[name]
    sys.path.insert(0, str(folder))
    _import_native(Path(folder) / "runstate/_core/runtime/native.py")
    for name in ("runstate", "runstate.llm", *others):
        importlib.import_module(name)
    sys.path.remove(str(folder))
    modules = {name: sys.modules[name] for name in _copied()}
    seed_hashes(modules.values())
    confine_patches(modules)
    connect_sdk(modules["runstate._core.transport.http"], server)
    # Otherwise each fork would spend a third of its time on loading the prices.
    modules["runstate.llm.prices"]._look_up(None, None, None, None, "gpt-4o")
    for name in ("genai_prices.decompose", "genai_prices.validation"):
        importlib.import_module(name)
    return modules


def _copied():
    return [name for name in sys.modules if f"{name}.".startswith(PER_PROCESS)]


def _import_native(path):
    """The SDK gets all its locks from this module, so replace them before its other modules bind them."""
    specification = importlib.util.spec_from_file_location("runstate._core.runtime.native", path)
    native = importlib.util.module_from_spec(specification)
    specification.loader.exec_module(native)
    native.Lock = SharedStateLock
    native._allocate_lock = Lock
    sys.modules[specification.name] = native
