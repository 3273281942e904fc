"""On SIGUSR1, collect all garbage and report it. Python imports this file if its folder is on PYTHONPATH."""

import gc
import json
import os
import signal
from collections import Counter
from pathlib import Path
from types import FrameType


def _report(_number: int, _frame: FrameType | None) -> None:
    gc.unfreeze()
    gc.set_debug(gc.DEBUG_SAVEALL)
    gc.collect()
    gc.set_debug(0)
    found = Counter(
        f"frame of {one.f_code.co_qualname}" if isinstance(one, FrameType) else type(one).__name__ for one in gc.garbage
    )
    gc.garbage.clear()
    gc.collect()
    draft = Path(os.environ["GARBAGE_REPORTS"], f"{os.getpid()}.draft")
    draft.write_text(json.dumps(found))
    draft.rename(draft.with_suffix(".json"))


signal.signal(signal.SIGUSR1, _report)
