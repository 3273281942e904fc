"""Read option values from a TOML file, the environment or flags, and convert them to their types.

The options are declared in `node_config`. A string is parsed the same way from every source. Errors name the option,
its value and its source.
"""

import difflib
import re
import tomllib
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal, get_args, get_origin

import msgspec

from runstate_cluster.runtime.text_files import EncodingError, decode_text

ENVIRONMENT_PREFIX = "RUNSTATE_NODE_"
CONFIG_FILE_VARIABLE = ENVIRONMENT_PREFIX + "CONFIG"

FILE_BYTES_MAX = 1 << 20
SHOWN_CHARACTERS = 200  # maximum length of a value in an error message

# Kubernetes sets these in every pod if a service is named "runstate-node". They are not misspelled options.
_FOREIGN_VARIABLE = re.compile(r"^RUNSTATE_NODE_(SERVICE_HOST|SERVICE_PORT(_\w+)?|PORT|PORT_\d+_\w+)$")

Options = Mapping[str, "Option"]


class ConfigError(ValueError):
    """The configuration is invalid. Each line of the message gives an option, its value and source, and the rule."""


class _InvalidPathError(Exception):
    """A string is not a usable path. Not a ValueError, because msgspec would hide the reason."""


class Option(msgspec.Struct, frozen=True):
    """The declaration of one option, used for parsing, `--help` and the reference documentation."""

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
    """An unparsed value, its source, and the directory against which a relative path is resolved."""

    value: object
    origin: str
    folder: Path


def from_file(options: Options, path: Path, problems: list[str]) -> dict[str, RawValue]:
    """Read options from a TOML file, adding unknown keys to `problems`. Raises ConfigError for an invalid file."""
    try:
        with path.open("rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
        if len(data) > FILE_BYTES_MAX:
            raise ConfigError(
                f"config = {str(path)!r}: is larger than {FILE_BYTES_MAX} bytes; specify a TOML file of node options"
            )
        content = tomllib.loads(decode_text(data))
    except OSError as error:
        raise ConfigError(
            f"config = {str(path)!r}: cannot be read: {error.strerror}; specify a readable TOML file"
        ) from None
    except EncodingError as error:
        raise ConfigError(f"config = {str(path)!r}: {error}") from None
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"config = {str(path)!r}: is not valid TOML: {error}") from None
    except RecursionError:
        raise ConfigError(f"config = {str(path)!r}: is nested too deeply") from None
    origin, folder = f"file {path}", path.resolve().parent
    problems += [f"{name} ({origin}): {_unknown(name, list(options))}" for name in content if name not in options]
    return {name: RawValue(value, origin, folder) for name, value in content.items() if name in options}


def from_environment(options: Options, environ: Mapping[str, str], problems: list[str]) -> dict[str, RawValue]:
    """Read options from `RUNSTATE_NODE_*` variables, adding unknown ones to `problems`."""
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
    return "unknown option" + (f"; did you mean {close[0]}?" if close else f"; the options are {', '.join(known)}")


def convert(option: Option, given: RawValue) -> object:
    """Convert a raw value to the option's type. Strings like `a=b,c=d` are split, so any source can set any option."""
    value = given.value
    kind = get_origin(option.type) or option.type
    if isinstance(value, str) and kind is dict:
        pairs = [pair.partition("=") for pair in value.split(",") if pair.strip()]
        value = {name.strip(): text.strip() for name, _, text in pairs}
        if len(value) != len(pairs):
            raise ValueError("lists a member twice")
    elif isinstance(value, str) and kind in (list, tuple):
        value = [part.strip() for part in value.split(",") if part.strip()]
    elif isinstance(value, str) and kind is Literal:
        value = value.lower()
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
            raise ValueError("a path must be a non-empty string")
        try:
            path = (folder / Path(value).expanduser()).resolve()
            with suppress(FileNotFoundError, NotADirectoryError):
                path.stat()  # since Python 3.13, `exists` hides the reason
        except OSError as error:
            raise _InvalidPathError(f"is not a usable path: {error.strerror}") from None
        except (RuntimeError, ValueError) as error:  # symlink loop, unknown home directory or U+0000
            raise _InvalidPathError(f"is not a usable path: {error}") from None
        return path

    return convert


def _expected(option: Option) -> str:
    words: dict[Any, str] = {
        bool: "true or false",
        int: "an integer",
        dict: "name=host:port for each member, separated by commas (a table in the file)",
        list: "names separated by commas (an array in the file)",
        tuple: "two integers separated by a comma (an array in the file)",
        Literal: "one of " + ", ".join(str(choice) for choice in get_args(option.type)),
    }
    return words.get(get_origin(option.type) or option.type, "text") + f", for example {option.example}"


def show(value: object) -> str:
    return f"{repr(str(value)) if isinstance(value, Path | str) else str(value):.{SHOWN_CHARACTERS}}"
