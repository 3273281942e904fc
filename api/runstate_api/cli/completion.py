"""`runstate completion`: print a completion script for bash, zsh or fish.

The script is generated from the argument parsers. It is static, so completing a word starts no process. It finds the
subcommand typed so far, then offers that subcommand's words, or the values of the flag before the cursor.
"""

import argparse
import shlex
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING

import msgspec

if TYPE_CHECKING:
    from runstate_api.cli.core.types import Commands


class Word(msgspec.Struct, frozen=True):
    """A subcommand, flag or positional value that can follow a command.

    Attributes:
        names: Its spellings.
        description: Its help text.
        takes_value: Whether a value follows it.
        values: The allowed values, if there is a fixed set.
        kind: "file" or "folder" if the value is a path.
    """

    names: tuple[str, ...]
    description: str
    takes_value: bool = False
    values: tuple[str, ...] = ()
    kind: str = ""


class Command(msgspec.Struct, frozen=True):
    """A command with its full name, such as `runstate key create`, and the words that can follow it."""

    name: str
    words: tuple[Word, ...]


def bash(commands: Sequence[Command]) -> str:
    """Return the script for bash 4 or newer."""
    offers = {"file": "files=-f", "folder": "files=-d", "": "return"}
    values = [
        f"        {cases}) {f'words={shlex.quote(_join(values))}' if values else offers[kind]} ;;"
        for (kind, values), cases in _values(commands).items()
    ]
    words = [f"        {shlex.quote(one.name)}) words={shlex.quote(_join(_names(one)))} ;;" for one in commands]
    return _script(
        "bash",
        "_runstate() {",
        '    local word="${COMP_WORDS[COMP_CWORD]}" before="${COMP_WORDS[COMP_CWORD-1]}"',
        "    local at=runstate words= files= index",
        "    COMPREPLY=()",
        "    for ((index = 1; index < COMP_CWORD; index++)); do",
        f'        case "$at ${{COMP_WORDS[index]}}" in {_subcommand_pattern(commands)}) '
        f'at="$at ${{COMP_WORDS[index]}}" ;; esac',
        "    done",
        '    case "$at $before" in',
        *values,
        "    esac",
        '    if [[ -n "$files" ]]; then',
        "        compopt -o filenames",
        '        mapfile -t COMPREPLY < <(compgen "$files" -- "$word")',
        "        return",
        "    fi",
        '    [[ -n "$words" ]] || case "$at" in',
        *words,
        "    esac",
        '    mapfile -t COMPREPLY < <(compgen -W "$words" -- "$word")',
        "}",
        "complete -F _runstate runstate",
    )


def zsh(commands: Sequence[Command]) -> str:
    """Return the script for zsh, which works with `eval` or as the file `_runstate` in an `fpath` directory."""
    offers = {"file": "_files", "folder": "_files -/", "": "_message value"}
    values = [
        f"        {cases}) {f'compadd -- {_join(values)}' if values else offers[kind]}; return ;;"
        for (kind, values), cases in _values(commands).items()
    ]
    words = []
    for one in commands:
        described = (shlex.quote(f"{name}:{word.description}") for word in one.words for name in word.names)
        words.append(f"        {shlex.quote(one.name)}) found=({_join(described)}) ;;")
    return _script(
        "zsh",
        "_runstate() {",
        '    local at=runstate before="${words[CURRENT-1]}" index',
        "    local -a found",
        "    for ((index = 2; index < CURRENT; index++)); do",
        f'        case "$at ${{words[index]}}" in {_subcommand_pattern(commands)}) at="$at ${{words[index]}}" ;; esac',
        "    done",
        '    case "$at $before" in',
        *values,
        "    esac",
        '    case "$at" in',
        *words,
        "    esac",
        "    _describe -o word found",
        "}",
        'if [[ "${funcstack[1]}" == _runstate ]]; then _runstate "$@"; else compdef _runstate runstate; fi',
        first="#compdef runstate",
    )


def fish(commands: Sequence[Command]) -> str:
    """Return the script for fish 3 or newer."""
    offers = {"file": " -r -F", "folder": " -x -a '(__fish_complete_directories)'", "": " -x"}
    lines = []
    for command in commands:
        at = f"complete -c runstate -n {_fish_quote(f'__runstate_at {_fish_quote(command.name)}')}"
        for word in command.words:
            taken = f" -x -a {_fish_quote(_join(word.values))}" if word.values else offers[word.kind]
            spelled = _join(map(_fish_word, word.names))
            lines.append(f"{at} {spelled}{taken if word.takes_value else ''} -d {_fish_quote(word.description)}")
    return _script(
        "fish",
        "function __runstate_at",
        "    set -l at runstate",
        "    for word in (commandline -opc)[2..]",
        '        switch "$at $word"',
        f"            case {_join(_fish_quote(command.name) for command in commands[1:])}",
        '                set at "$at $word"',
        "        end",
        "    end",
        '    test "$at" = "$argv[1]"',
        "end",
        "complete -c runstate -f",
        *lines,
    )


def _script(shell: str, *lines: str, first: str | None = None) -> str:
    header = f"# Completion for the runstate command, generated by `runstate completion {shell}`."
    return "\n".join([*([first] if first else []), header, *lines]) + "\n"


def _values(commands: Iterable[Command]) -> dict[tuple[str, tuple[str, ...]], str]:
    """Map each (kind, values) pair to a `case` pattern that matches every "command flag" that takes such a value."""
    found: dict[tuple[str, tuple[str, ...]], list[str]] = {}
    for command in commands:
        for word in command.words:
            if word.takes_value:
                cases = found.setdefault((word.kind, word.values), [])
                cases += [shlex.quote(f"{command.name} {name}") for name in word.names]
    return {taken: "|".join(cases) for taken, cases in found.items()}


def _subcommand_pattern(commands: Sequence[Command]) -> str:
    """Return a `case` pattern that matches every subcommand."""
    return "|".join(shlex.quote(command.name) for command in commands[1:])


def _names(command: Command) -> list[str]:
    return [name for word in command.words for name in word.names]


def _join(words: Iterable[str]) -> str:
    return " ".join(words)


def _fish_quote(text: str) -> str:
    """Quote text for fish, which recognizes two escapes inside single quotes."""
    return "'" + text.replace("\\", "\\\\").replace("'", "\\'") + "'"


def _fish_word(name: str) -> str:
    if name.startswith("--"):
        return f"-l {name[2:]}"
    return f"-s {name[1:]}" if name.startswith("-") else f"-a {_fish_quote(name)}"


SCRIPTS = {"bash": bash, "zsh": zsh, "fish": fish}

# The kind of path that a flag takes, by its metavar.
PATH_KINDS = {"PATH": "file", "DIR": "folder"}


def register(commands: "Commands", root: argparse.ArgumentParser) -> None:
    completion = commands.add_parser(
        "completion",
        help="print a shell completion script",
        description='Print a shell completion script. To load it in bash, run `eval "$(runstate completion bash)"`, '
        "and likewise in zsh. In fish, run `runstate completion fish | source`. To load it in every new shell, add "
        "that line to ~/.bashrc, ~/.zshrc (after `compinit`) or ~/.config/fish/config.fish.",
    )
    completion.add_argument("shell", metavar="SHELL", choices=tuple(SCRIPTS), help=f"one of {', '.join(SCRIPTS)}")
    completion.set_defaults(run=partial(_run, root))


def _run(root: argparse.ArgumentParser, arguments: argparse.Namespace) -> int:
    print(SCRIPTS[arguments.shell](list(commands("runstate", root))), end="")
    return 0


def commands(name: str, parser: argparse.ArgumentParser) -> Iterator[Command]:
    """Yield the parser's command, whose full name is `name`, and then all its subcommands."""
    below: dict[str, argparse.ArgumentParser] = {}
    words: list[Word] = []
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            below |= action.choices
            words += [Word((choice.dest,), _help_text(choice)) for choice in action._choices_actions]
        elif action.option_strings and action.help != argparse.SUPPRESS:
            takes = action.nargs != 0 and not isinstance(action, argparse.BooleanOptionalAction)
            values = tuple(map(str, action.choices or ()))
            kind = PATH_KINDS.get(str(action.metavar), "") if takes else ""
            words.append(Word(tuple(action.option_strings), _help_text(action), takes, values, kind))
        else:
            words += [Word((str(value),), "") for value in action.choices or ()]
    yield Command(name, tuple(words))
    for word, inner in below.items():
        yield from commands(f"{name} {word}", inner)


def _help_text(action: argparse.Action) -> str:
    """Return the help text of a flag or command, without the name of its environment variable."""
    return (action.help or "").replace("%(default)s", str(action.default)).partition(" [RUNSTATE_")[0]
