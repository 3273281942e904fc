"""Run a module, and append one byte to a file for each HTTP request of its SDK.

python -m ops.bench.service.counted FILE MODULE [ARGUMENT ...]
"""

import runpy
import sys
from pathlib import Path

from ops.bench.framework.sdk_requests import on_request

if __name__ == "__main__":
    path, *sys.argv = sys.argv[1:]
    with Path(path).open("ab", buffering=0) as file:
        on_request(lambda: file.write(b"."))
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
