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
    return {name: value for name, value in parse(text).items() if value and name in _VARIABLES + also}


def parse(text: str) -> dict[str, str]:
    """Return all variables in the text of an env file. The `runstate` command also uses this."""
    return {line[1]: _unquote(line[2]) for line in map(_ASSIGNMENT.match, text.splitlines()) if line}


def _unquote(value: str) -> str:
    """Remove a value's quotes and a comment after it."""
    if not value.startswith(("'", '"')):
        return re.split(r"(?:^|\s)#", value)[0].strip()
    try:
        return " ".join(shlex.split(value, comments=True)).strip()
    except ValueError:  # an unclosed quote
        return value.strip().strip("\"'")
