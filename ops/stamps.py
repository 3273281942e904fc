"""Copy the version into files that cannot read it from `sdk/runstate/version.py`."""

import re
from collections.abc import Callable
from pathlib import Path

from runstate.version import __version__

ROOT = Path(__file__).resolve().parent.parent

# A lock file also lists the versions of the dependencies.
_NPM_VERSION = r'"name": "runstate-cluster-sdk",\s+"version": "'

# For each file, a pattern for the text before the version.
PLACES = {
    "ops/helm/Chart.yaml": r"^(?:version|appVersion): ",
    "sdk/typescript/package.json": _NPM_VERSION,
    "sdk/typescript/package-lock.json": _NPM_VERSION,
    "sdk/typescript/src/version.ts": r"^export const VERSION = '",
}


def stamped(name: str) -> Callable[[], str]:
    """Return a function that produces the file's text with the current version."""

    def text() -> str:
        before = (ROOT / name).read_text(encoding="utf-8")
        return re.sub(rf"({PLACES[name]})[\w.+-]+", rf"\g<1>{__version__}", before, flags=re.MULTILINE)

    return text
