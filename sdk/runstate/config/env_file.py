"""Read `./.runstate/env`, in which `runstate up` records how to reach its local cluster.

The file also holds the operator key. Only the variables in `_VARIABLES` are read, and none enters the environment.
"""

from __future__ import annotations

import re
import shlex
from pathlib import Path

from runstate.errors import ConfigError

PATH = Path(".runstate", "env")

_VARIABLES = (
    "RUNSTATE_API_KEY",
    "RUNSTATE_SPACE_ID",
    "RUNSTATE_ENDPOINTS",
    "RUNSTATE_BASE_URL",
    "RUNSTATE_CA_FILE",
    "RUNSTATE_DISCOVER_NODES",
)
_ASSIGNMENT = re.compile(r"\s*(?:export\s+)?(\w+)\s*=\s*(.*)")


def read(path: Path | None = None, also: tuple[str, ...] = ()) -> dict[str, str]:
    """Return the client's variables and those in `also`, or {} if there is no file. Raises ConfigError."""
    path = path or PATH
    try:
        text = path.read_text("utf-8-sig")
    except (FileNotFoundError, NotADirectoryError):
        return {}
    except UnicodeDecodeError:
        raise ConfigError(f"failed to read {path}: it is not UTF-8 text. Save it as UTF-8.") from None
    except OSError as error:
        raise ConfigError(
            f"failed to read {path}: {error.strerror}. Fix the file, or export the variables that `runstate up` prints."
        ) from None
    values = {}
    for line in filter(None, map(_ASSIGNMENT.match, text.splitlines())):
        name, value = line.groups()
        if name in _VARIABLES + also:
            try:
                values[name] = _unquote(value)
            except ValueError:
                raise ConfigError(f"failed to read {path}: {name} has an unclosed quote. Close it.") from None
    return {name: value for name, value in values.items() if value}


def _unquote(value: str) -> str:
    """Remove a value's quotes and a comment after it. Raises ValueError."""
    if value.startswith(("'", '"')):
        return " ".join(shlex.split(value, comments=True)).strip()
    return re.split(r"(?:^|\s)#", value)[0].strip()
