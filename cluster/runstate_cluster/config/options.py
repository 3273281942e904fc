"""One option of a node, and how its value is read from a file, the environment or a flag.

What the options are is declared in `runstate_cluster.config.node_config`; this file knows only their types. A text says the same wherever it
stands, and what does not fit is told with the option, its value and where that came from.
"""

import difflib
import re
import tomllib
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal, get_args, get_origin

import msgspec

ENVIRONMENT_PREFIX = "RUNSTATE_NODE_"
CONFIG_FILE_VARIABLE = ENVIRONMENT_PREFIX + "CONFIG"

FILE_BYTES_MAX = 1 << 20
SHOWN_CHARACTERS = 200  # of a value that is not right

# Kubernetes sets these in every pod beside a service called "runstate-node". They are not ours and no mistakes.
_FOREIGN_VARIABLE = re.compile(r"^RUNSTATE_NODE_(SERVICE_HOST|SERVICE_PORT(_\w+)?|PORT|PORT_\d+_\w+)$")

Options = Mapping[str, "Option"]


class ConfigError(ValueError):
    """Options that do not fit. The message has one line a problem: the option, its value and origin, what is right."""


class _InvalidPathError(Exception):
    """A text that is no path. No ValueError, for msgspec would keep its reason to itself."""


class Option(msgspec.Struct, frozen=True):
    """One option as the declaration has it, for `--help`, the reference and whoever reads values."""

    name: str
    type: Any
    default: Any
    description: str
    example: str

    @property
    def flag(self) -> str:
        return "--" + self.name.replace("_", "-")

    @property
    def variable(self) -> str:
        return ENVIRONMENT_PREFIX + self.name.upper()

    @property
    def required(self) -> bool:
        return self.default is msgspec.NODEFAULT


class RawValue(msgspec.Struct, frozen=True):
    """A value as it was written, and where."""

    value: object
    origin: str
    folder: Path


def from_file(options: Options, path: Path, problems: list[str]) -> dict[str, RawValue]:
    """What a TOML file gives, by option. problems: gets what is no option. Raises ConfigError when it is none."""
    try:
        with path.open("rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
        if len(data) > FILE_BYTES_MAX:
            raise ConfigError(
                f"config = {str(path)!r}: has more than {FILE_BYTES_MAX} bytes; name a TOML file of options"
            )
        content = tomllib.loads(data.decode("utf-8"))
    except OSError as error:
        raise ConfigError(
            f"config = {str(path)!r}: cannot be read: {error.strerror}; name a readable TOML file"
        ) from None
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        raise ConfigError(f"config = {str(path)!r}: is not TOML: {error}") from None
    except RecursionError:
        raise ConfigError(f"config = {str(path)!r}: is nested too deep") from None
    origin, folder = f"file {path}", path.resolve().parent
    problems += [f"{name} ({origin}): {_unknown(name, list(options))}" for name in content if name not in options]
    return {name: RawValue(value, origin, folder) for name, value in content.items() if name in options}


def from_environment(options: Options, environ: Mapping[str, str], problems: list[str]) -> dict[str, RawValue]:
    """The same of the variables that begin with ENVIRONMENT_PREFIX."""
    by_variable = {option.variable: option for option in options.values()}
    given = {}
    for variable, value in environ.items():
        if not variable.startswith(ENVIRONMENT_PREFIX) or not value or variable == CONFIG_FILE_VARIABLE:
            continue
        if variable in by_variable:
            given[by_variable[variable].name] = RawValue(value, variable, Path.cwd())
        elif not _FOREIGN_VARIABLE.match(variable):
            problems.append(f"{variable}: {_unknown(variable, list(by_variable))}")
    return given


def _unknown(name: str, known: list[str]) -> str:
    close = difflib.get_close_matches(name, known, n=1)
    return "is no option" + (f"; did you mean {close[0]}?" if close else f"; the options are {', '.join(known)}")


def convert(option: Option, given: RawValue) -> object:
    """The typed value of what was written. Text such as `a=b,c=d` is split, so that every source can say everything."""
    value = given.value
    kind = get_origin(option.type) or option.type
    if isinstance(value, str) and kind is dict:
        pairs = [pair.partition("=") for pair in value.split(",") if pair.strip()]
        value = {name.strip(): text.strip() for name, _, text in pairs}
        if len(value) != len(pairs):
            raise ValueError("names one member twice")
    elif isinstance(value, str) and kind in (list, tuple):
        value = [part.strip() for part in value.split(",") if part.strip()]
    if isinstance(value, bool) and kind is not bool:
        raise ValueError(f"expected {_expected(option)}")
    try:
        converted = msgspec.convert(
            value, option.type, strict=not isinstance(given.value, str), dec_hook=_path(given.folder)
        )
    except _InvalidPathError as error:
        raise ValueError(str(error)) from None
    except msgspec.ValidationError:
        raise ValueError(f"expected {_expected(option)}") from None
    return converted


def _path(folder: Path) -> Callable[[type, object], Path]:
    def convert(kind: type, value: object) -> Path:
        if not isinstance(value, str) or not value:
            raise ValueError("a path is text")
        try:
            path = (folder / Path(value).expanduser()).resolve()
            with suppress(FileNotFoundError, NotADirectoryError):
                path.stat()  # `exists` says no more than no from Python 3.13 on
        except OSError as error:
            raise _InvalidPathError(f"is no path that can be used: {error.strerror}") from None
        except (RuntimeError, ValueError) as error:  # a loop of links, no such home, U+0000
            raise _InvalidPathError(f"is no path that can be used: {error}") from None
        return path

    return convert


def _expected(option: Option) -> str:
    words: dict[Any, str] = {
        bool: "true or false",
        int: "a whole number",
        dict: "name=host:port for each member, separated by commas (a table in the file)",
        list: "names separated by commas (an array in the file)",
        tuple: "two whole numbers separated by a comma (an array in the file)",
        Literal: "one of " + ", ".join(str(choice) for choice in get_args(option.type)),
    }
    return words.get(get_origin(option.type) or option.type, "text") + f", for example {option.example}"


def show(value: object) -> str:
    return f"{repr(str(value)) if isinstance(value, Path | str) else str(value):.{SHOWN_CHARACTERS}}"
