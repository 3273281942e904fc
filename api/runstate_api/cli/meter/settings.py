"""Read the places in which another program keeps its settings, as flat keys such as `security.auth.selectedType`.

A variable has the same key wherever it is set: in the environment, in a `.env` file or under a settings file's `env`.
"""

import glob
import json
import os
import re
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from runstate._env_file import parse as parse_env

ENVIRONMENT, COMMAND = "the environment", "the command"
UPWARD = ".../"  # begins a path that is relative to the working directory and to each one above it

_VARIABLE = re.compile(r"\$\{([\w-]+)(?::-([^}]*))?\}")
_DOTENV_COLON = re.compile(r"^([ \t]*(?:export +)?\w+):[ \t]", re.MULTILINE)  # which Node's dotenv accepts
_JSON_STRING = r'("(?:[^"\\]|\\.)*")'
_NOT_JSON = [re.compile(rf"{_JSON_STRING}|{each}", re.DOTALL) for each in (r"//[^\n]*|/\*.*?\*/", r",(?=\s*[}\]])")]


class Setting(NamedTuple):
    """`place` is a file's path, a variable's name, `ENVIRONMENT` or `COMMAND`."""

    key: str
    value: str
    place: str


def read(
    places: Sequence[str], environ: Mapping[str, str], command: Sequence[str], flags: Mapping[str, str]
) -> Iterator[Setting]:
    """Yield the settings of these places in order. What the program itself could not read is skipped.

    Args:
        places: `ENVIRONMENT`, `COMMAND`, `$NAME` for JSON in a variable, or a pattern of paths. In that, `${NAME}` or
            `${NAME:-DEFAULT}` stands for a variable or for a setting of the command.
        environ: The program's environment.
        command: Its arguments. Each that is a JSON object or `KEY=VALUE` counts as settings.
        flags: The key that each of its flags sets. A flag without a value is its own key.
    """
    given = dict(_arguments(command, flags))
    for place in places:
        if place in (ENVIRONMENT, COMMAND):
            found = [(place, dict(environ) if place == ENVIRONMENT else given)]
        elif place.startswith("$") and place[1:] in environ:
            found = [(place[1:], _parse(environ[place[1:]], ".json"))]
        else:
            found = [
                (path, _parse(_text(path), Path(path).suffix.lower())) for path in _paths(place, {**environ, **given})
            ]
        yield from (Setting(key, value, name) for name, values in found for key, value in values.items())


def upward(directory: Path) -> list[Path]:
    """Return a directory and those above it, the farthest first."""
    return [*reversed(directory.parents), directory]


def _arguments(command: Sequence[str], flags: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    for before, word in pairwise(command):
        if word in flags and flags[word] == word:
            yield word, "true"
        if word.startswith("-"):
            before, _, word = word.partition("=")
        if word.startswith("{") and (values := _parse(word, ".json")):
            yield from values.items()
        elif before in flags and word:
            yield flags[before], word
        elif assigned := re.fullmatch(r"([\w.-]+) *= *(.*)", word):
            yield assigned[1], assigned[2].strip("\"'")


def _paths(pattern: str, variables: Mapping[str, str]) -> list[str]:
    if not all(variables.get(name) or default for name, default in _VARIABLE.findall(pattern)):
        return []
    pattern = _VARIABLE.sub(lambda found: glob.escape(variables.get(found[1], "")) or found[2], pattern)
    pattern = re.sub("^~", lambda _: glob.escape(os.path.expanduser("~")), pattern)
    roots = upward(Path.cwd()) if pattern.startswith(UPWARD) else [Path.cwd()]
    matches = (root / name for root in roots for name in sorted(glob.glob(pattern.removeprefix(UPWARD), root_dir=root)))
    return [str(path) for path in matches if os.path.isfile(path)]  # a password manager's pipe would block


def _text(path: str) -> str:
    with suppress(OSError):
        return Path(path).read_text("utf-8-sig", "replace")
    return ""


def _parse(text: str, suffix: str) -> dict[str, str]:
    with suppress(ValueError, RecursionError):
        if suffix in (".json", ".jsonc"):
            for extension in _NOT_JSON:
                text = extension.sub(r"\1", text)
            return dict(_flatten(json.loads(text), ""))
        if suffix == ".toml":
            return dict(_flatten(tomllib.loads(text), ""))
        if suffix in (".yml", ".yaml"):
            return _parse_yaml(text)
        return parse_env(_DOTENV_COLON.sub(r"\1=", text))
    return {}


def _parse_yaml(text: str) -> dict[str, str]:
    """Return the scalars at the top level, and the variables in aider's list `set-env`."""
    text = re.sub(r"(?<!\S)#.*", "", text)
    scalars = re.findall(r"""^([\w-]+): +["']?([^\s"'#]+)""", text, re.MULTILINE)
    listed = re.search(r"^set-env:(.*(?:\n+[ \t-].*)*)", text, re.MULTILINE)
    variables = re.findall(r"""(\w+)=([^\s"',\]]+)""", listed[1]) if listed else []
    return dict([*scalars, *variables])


def _flatten(value: object, key: str) -> Iterator[tuple[str, str]]:
    if isinstance(value, dict):
        for name, each in value.items():
            yield from _flatten(each, f"{key}.{name}" if key not in ("", "env") else name)
    elif isinstance(value, str | int):
        yield key, value if isinstance(value, str) else json.dumps(value)
