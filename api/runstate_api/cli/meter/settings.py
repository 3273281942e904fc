"""Read the places in which another program keeps its settings, as flat keys such as `security.auth.selectedType`.

A variable has the same key wherever it is set: in the environment, in a `.env` file or under a settings file's `env`.
"""

import glob
import io
import json
import os
import re
import tomllib
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

lazy import json5
lazy import yaml
lazy from dotenv.parser import parse_stream

from runstate_api.cli.meter.variables import PROVIDERS
from runstate_cluster.runtime.text_files import EncodingError, decode_text

ENVIRONMENT, COMMAND = "the environment", "the command"
UPWARD = ".../"  # begins a path that is relative to the working directory and to each one above it

_VARIABLE = re.compile(r"\$\{([\w-]+)(?::-([^}]*))?\}")
_DOTENV_COLON = re.compile(r"^([ \t]*(?:export +)?\w+):[ \t]", re.MULTILINE)  # which Node's dotenv accepts
_SERVER_VARIABLES = ("AZURE_OPENAI_ENDPOINT", *(name for provider in PROVIDERS for name in provider.suffixes))
_FORMATS = {".json": "JSON", ".jsonc": "JSON", ".toml": "TOML", ".yml": "YAML", ".yaml": "YAML"}  # others are "env"

# The key of a setting that stands for what could not be parsed. Its value is the cause, and quotes nothing secret.
UNREADABLE = "<unreadable>"


class Setting(NamedTuple):
    """`place` is a file's path, a variable's name, `ENVIRONMENT` or `COMMAND`."""

    key: str
    value: str
    place: str


class NamedFile(NamedTuple):
    """A file that the user names, so that its suffix does not tell its format."""

    pattern: str
    format: str


def read(
    places: Sequence[str | NamedFile], environ: Mapping[str, str], command: Sequence[str], flags: Mapping[str, str]
) -> Iterator[Setting]:
    """Yield the settings of these places in order. A file that the program itself could not open is skipped.

    Args:
        places: `ENVIRONMENT`, `COMMAND`, `$NAME` for JSON in a variable, or a pattern of paths. In that, `${NAME}` or
            `${NAME:-DEFAULT}` stands for a variable or for a setting of the command.
        environ: The program's environment.
        command: Its arguments. Each that is a JSON object or `KEY=VALUE` counts as settings.
        flags: The key that each of its flags sets. A flag without a value is its own key.
    """
    given = dict(_arguments(command, flags))
    variables = {**environ, **given}
    for place in places:
        if isinstance(place, NamedFile):
            found = [(path, _read_file(path, place.format)) for path in _paths(place.pattern, variables)]
        elif place in (ENVIRONMENT, COMMAND):
            found = [(place, dict(environ) if place == ENVIRONMENT else given)]
        elif place.startswith("$") and place[1:] in environ:
            found = [(place[1:], _parse(environ[place[1:]], "JSON"))]
        else:
            paths = _paths(place, variables)
            found = [(path, _read_file(path, _FORMATS.get(Path(path).suffix.lower(), "env"))) for path in paths]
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
        if word.startswith("{") and (values := _parse(word, "JSON")) and UNREADABLE not in values:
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


def _read_file(path: str, format_: str) -> dict[str, str]:
    try:
        text = decode_text(Path(path).read_bytes())
    except OSError:
        return {}
    except EncodingError as error:
        return {UNREADABLE: f"it {error}"}
    return _parse_env(text) if format_ == "env" else _parse(text, format_)


def _parse_env(text: str) -> dict[str, str]:
    """Programs disagree on the syntax of these files, so a malformed line counts only if it may choose a server."""
    values = {}
    for line in parse_stream(io.StringIO(_DOTENV_COLON.sub(r"\1=", text))):  # which expands no `$`
        if line.key is not None and line.value is not None:
            values[line.key] = line.value
        elif line.error and (names := [name for name in _SERVER_VARIABLES if name in line.original.string]):
            values[UNREADABLE] = f"the line with {names[0]} is malformed. Write it as NAME=VALUE, and check its quotes."
    return values


def _parse(text: str, format_: str) -> dict[str, str]:
    if not text.strip():
        return {}
    loaders: dict[str, Callable[[str], object]] = {"JSON": _load_json, "TOML": tomllib.loads, "YAML": _load_yaml}
    try:
        document = loaders[format_](text)
        if isinstance(document, dict):
            return dict(_flatten(document, ""))
    except ValueError, RecursionError, yaml.YAMLError:  # their messages may quote a key
        return {UNREADABLE: f"it is not valid {format_}. Correct its syntax."}
    return {UNREADABLE: f"it is not a {format_} mapping. Write its settings as names with values."}


def _load_json(text: str) -> object:
    try:
        return json.loads(text)  # json5 takes ten seconds per megabyte, and `~/.claude.json` can have several
    except ValueError:
        return json5.loads(text)


def _load_yaml(text: str) -> object:
    """Return a document, with the variables in aider's list `set-env` as settings of their own."""
    document = yaml.safe_load(text) or {}
    if isinstance(document, dict) and (listed := document.get("set-env")):
        for assignment in listed if isinstance(listed, list) else [listed]:
            name, _, value = str(assignment).partition("=")
            document[name.strip()] = value.strip()
    return document


def _flatten(value: object, key: str) -> Iterator[tuple[str, str]]:
    if isinstance(value, dict):
        for name, each in value.items():
            yield from _flatten(each, f"{key}.{name}" if key not in ("", "env") else str(name))
    elif isinstance(value, str | int):
        yield key, value if isinstance(value, str) else json.dumps(value)
