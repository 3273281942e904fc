"""`runstate completion SHELL`: prints what a shell needs to complete commands, flags and their values.

It is made from the parsers, so it knows whatever they know, and a shell that has read it asks nobody: Tab answers at
once. The text for each shell is in `shells`.

What bash, zsh and fish read to complete the words of a command line.

Each script finds the command that the words so far have named, then offers the words that may follow it, or the values
of the flag before the cursor.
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
    """One that may follow a command. names: its spellings. takes: whether a value follows it; of `values` when there
    are any, or a "file" or "folder" by its kind."""

    names: tuple[str, ...]
    said: str
    takes: bool = False
    values: tuple[str, ...] = ()
    kind: str = ""


class Command(msgspec.Struct, frozen=True):
    """name: with all words before it, as in `runstate key create`."""

    name: str
    words: tuple[Word, ...]


def bash(commands: Sequence[Command]) -> str:
    """For bash 4 and newer."""
    offers = {"file": "files=-f", "folder": "files=-d", "": "return"}
    values = [
        f"        {cases}) {f'words={shlex.quote(_spaced(values))}' if values else offers[kind]} ;;"
        for (kind, values), cases in _values(commands).items()
    ]
    words = [f"        {shlex.quote(one.name)}) words={shlex.quote(_spaced(_names(one)))} ;;" for one in commands]
    return _script(
        "bash",
        "_runstate() {",
        '    local word="${COMP_WORDS[COMP_CWORD]}" before="${COMP_WORDS[COMP_CWORD-1]}"',
        "    local at=runstate words= files= index",
        "    COMPREPLY=()",
        "    for ((index = 1; index < COMP_CWORD; index++)); do",
        f'        case "$at ${{COMP_WORDS[index]}}" in {_below(commands)}) at="$at ${{COMP_WORDS[index]}}" ;; esac',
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
    """For zsh, read by `eval` or as the file `_runstate` of a folder in `fpath`."""
    offers = {"file": "_files", "folder": "_files -/", "": "_message value"}
    values = [
        f"        {cases}) {f'compadd -- {_spaced(values)}' if values else offers[kind]}; return ;;"
        for (kind, values), cases in _values(commands).items()
    ]
    words = []
    for one in commands:
        described = (shlex.quote(f"{name}:{word.said}") for word in one.words for name in word.names)
        words.append(f"        {shlex.quote(one.name)}) found=({_spaced(described)}) ;;")
    return _script(
        "zsh",
        "_runstate() {",
        '    local at=runstate before="${words[CURRENT-1]}" index',
        "    local -a found",
        "    for ((index = 2; index < CURRENT; index++)); do",
        f'        case "$at ${{words[index]}}" in {_below(commands)}) at="$at ${{words[index]}}" ;; esac',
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
    """For fish 3 and newer."""
    offers = {"file": " -r -F", "folder": " -x -a '(__fish_complete_directories)'", "": " -x"}
    lines = []
    for command in commands:
        at = f"complete -c runstate -n {_fish(f'__runstate_at {_fish(command.name)}')}"
        for word in command.words:
            taken = f" -x -a {_fish(_spaced(word.values))}" if word.values else offers[word.kind]
            spelled = _spaced(map(_fish_word, word.names))
            lines.append(f"{at} {spelled}{taken if word.takes else ''} -d {_fish(word.said)}")
    return _script(
        "fish",
        "function __runstate_at",
        "    set -l at runstate",
        "    for word in (commandline -opc)[2..]",
        '        switch "$at $word"',
        f"            case {_spaced(_fish(command.name) for command in commands[1:])}",
        '                set at "$at $word"',
        "        end",
        "    end",
        '    test "$at" = "$argv[1]"',
        "end",
        "complete -c runstate -f",
        *lines,
    )


def _script(shell: str, *lines: str, first: str | None = None) -> str:
    said = f"# Completion of the runstate command, made by `runstate completion {shell}`."
    return "\n".join([*([first] if first else []), said, *lines]) + "\n"


def _values(commands: Iterable[Command]) -> dict[tuple[str, tuple[str, ...]], str]:
    """What follows flags: kind and values, to a pattern of all flags that take it, each behind its command."""
    found: dict[tuple[str, tuple[str, ...]], list[str]] = {}
    for command in commands:
        for word in command.words:
            if word.takes:
                cases = found.setdefault((word.kind, word.values), [])
                cases += [shlex.quote(f"{command.name} {name}") for name in word.names]
    return {taken: "|".join(cases) for taken, cases in found.items()}


def _below(commands: Sequence[Command]) -> str:
    """A pattern for the commands that others are made of."""
    return "|".join(shlex.quote(command.name) for command in commands[1:])


def _names(command: Command) -> list[str]:
    return [name for word in command.words for name in word.names]


def _spaced(words: Iterable[str]) -> str:
    return " ".join(words)


def _fish(text: str) -> str:
    """Quoted for fish, whose quotes know two escapes."""
    return "'" + text.replace("\\", "\\\\").replace("'", "\\'") + "'"


def _fish_word(name: str) -> str:
    if name.startswith("--"):
        return f"-l {name[2:]}"
    return f"-s {name[1:]}" if name.startswith("-") else f"-a {_fish(name)}"


SCRIPTS = {"bash": bash, "zsh": zsh, "fish": fish}

# What the values of a flag are, by the word that stands for them in its help.
FILES = {"PATH": "file", "DIR": "folder"}


def register(commands: "Commands", root: argparse.ArgumentParser) -> None:
    completion = commands.add_parser(
        "completion",
        help="print completion for a shell",
        description='For this shell alone: `eval "$(runstate completion bash)"`, the same for zsh, and for fish '
        "`runstate completion fish | source`. For all that follow, put that line into ~/.bashrc, ~/.zshrc (behind "
        "`compinit`) or ~/.config/fish/config.fish.",
    )
    completion.add_argument("shell", metavar="SHELL", choices=tuple(SCRIPTS), help=", ".join(SCRIPTS))
    completion.set_defaults(run=partial(_run, root))


def _run(root: argparse.ArgumentParser, arguments: argparse.Namespace) -> int:
    print(SCRIPTS[arguments.shell](list(commands("runstate", root))), end="")
    return 0


def commands(name: str, parser: argparse.ArgumentParser) -> Iterator[Command]:
    """The command of that parser, and all below it. name: with the words before it."""
    below: dict[str, argparse.ArgumentParser] = {}
    words: list[Word] = []
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            below |= action.choices
            words += [Word((choice.dest,), _said(choice)) for choice in action._choices_actions]
        elif action.option_strings:
            takes = action.nargs != 0 and not isinstance(action, argparse.BooleanOptionalAction)
            values = tuple(map(str, action.choices or ()))
            kind = FILES.get(str(action.metavar), "") if takes else ""
            words.append(Word(tuple(action.option_strings), _said(action), takes, values, kind))
        else:
            words += [Word((str(value),), "") for value in action.choices or ()]
    yield Command(name, tuple(words))
    for word, inner in below.items():
        yield from commands(f"{name} {word}", inner)


def _said(action: argparse.Action) -> str:
    """The help of a flag or command, without what only makes sense below others."""
    return (action.help or "").replace("%(default)s", str(action.default)).partition(" [RUNSTATE_")[0]
