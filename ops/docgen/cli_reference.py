"""Generate the references of the `runstate` command and of the node options."""

import argparse
from collections.abc import Iterator
from typing import Any

from ops.docgen.markdown import GENERATED_NOTE, sentence, table
from runstate_api.cli import parser
from runstate_api.cli.core.help import GROUPS
from runstate_api.cli.node.serve import RELOADED
from runstate_cluster.config.node_config import OPTIONS


def node_options() -> str:
    """Return the text of node-options.md."""
    *reloaded, last_reloaded = (f"`{name}`" for name in RELOADED)
    lines = [
        GENERATED_NOTE,
        "# Node options",
        "",
        "You can set each option as a key in the TOML file, a flag of `runstate node` or an environment variable.",
        "A flag overrides the variable, and the variable overrides the file. Relative paths in the file are resolved",
        "against the file's directory, and other relative paths against the working directory.",
        "`runstate config check` prints each effective value with its source, or all configuration errors.",
        "",
        f"On SIGHUP, a node reloads {', '.join(reloaded)} and {last_reloaded}. Other options require a restart, and",
        "the node logs which of them changed. Key and certificate files are reloaded automatically when replaced.",
        "",
    ]
    rows = [
        (
            f"`{option.name}`",
            f"`{option.flag}`, `{option.variable}`",
            "required" if option.required else _default(option.default),
            f"{sentence(option.description)} Example: `{option.example}`",
        )
        for option in OPTIONS.values()
    ]
    return "\n".join([*lines, *table(("Key", "Flag and variable", "Default", "Description"), rows), ""])


def _default(value: Any) -> str:
    if value == "":
        return "derived"
    if value is None or value == []:
        return "none"
    if isinstance(value, bool):
        return "`true`" if value else "`false`"
    if isinstance(value, tuple):
        return f"`{','.join(str(part) for part in value)}`"
    return f"`{value}`"


def commands() -> str:
    """Return the text of commands.md."""
    introduction = "This page lists every `runstate` command with its arguments, as `--help` does."
    lines = [GENERATED_NOTE, "# Command reference", "", introduction, ""]
    runnable = list(_runnable("runstate", parser()))
    for title, words in GROUPS.items():
        lines += [f"## {title}", ""]
        for word in words:
            lines += [line for name, one in runnable if name.split()[1] == word for line in _section(name, one)]
    return "\n".join(lines)


def _section(name: str, command: argparse.ArgumentParser) -> list[str]:
    lines = [f"### {name}", "", *([command.description, ""] if command.description else [])]
    takes_node_options = OPTIONS.keys() <= {action.dest for action in command._actions}
    if takes_node_options:
        lines += ["Accepts every [node option](node-options.md) as a flag.", ""]
    rows = [_row(action) for action in command._actions if _is_shown(action, takes_node_options)]
    return [*lines, *table(("Argument", "Description"), rows), ""] if rows else lines


def _runnable(name: str, command: argparse.ArgumentParser) -> Iterator[tuple[str, argparse.ArgumentParser]]:
    """Yield each runnable command with its full name, such as `runstate config check`."""
    if command.get_default("run") is not None:
        yield name, command
    for group in command._actions:
        if isinstance(group, argparse._SubParsersAction):
            for word, inner in group.choices.items():
                yield from _runnable(f"{name} {word}", inner)


def _is_shown(action: argparse.Action, takes_node_options: bool) -> bool:
    """Hide `--help`, internal flags, subcommands and the node options, which have their own page."""
    hidden = (
        action.dest == "help" or action.help == argparse.SUPPRESS or (takes_node_options and action.dest in OPTIONS)
    )
    return not hidden and not isinstance(action, argparse._SubParsersAction)


def _row(action: argparse.Action) -> tuple[str, str]:
    value = action.metavar or ",".join(map(str, action.choices or ()))
    words = [f"{flag} {value}".strip() for flag in action.option_strings] or [str(value)]
    description = (action.help or "").replace("%(default)s", str(action.default)).replace("%%", "%")
    return f"`{', '.join(words)}`", sentence(description)
