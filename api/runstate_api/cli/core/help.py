"""The groups of commands in `runstate --help` and in the command reference."""

import argparse
import shutil
import textwrap

# `transfer` is left out, because it is a short form of `cluster transfer`.
GROUPS = {
    "Get started": ("up", "demo", "mcp", "meter", "completion"),
    "Monitor work": (
        "top",
        "runs",
        "jobs",
        "queues",
        "holders",
        "waits",
        "spending",
        "events",
        "tail",
        "explain",
        "export",
    ),
    "Control work": (
        "map",
        "failed",
        "retry",
        "fork",
        "cancel",
        "wake",
        "send",
        "questions",
        "answer",
        "stop",
        "purge",
        "pause",
        "resume",
        "unschedule",
        "limits",
    ),
    "Manage tenants": ("org", "space", "key", "usage"),
    "Operate a cluster": ("status", "cluster", "member", "node", "config", "certs", "bootstrap", "inspect"),
    "Back up and recover": ("backup", "verify", "restore", "recover"),
}
NAME_COLUMNS = 14
WIDTH_MIN = 40


def format_groups(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> str:
    """List the commands with their summaries under the group headings, wrapped to the terminal's width."""
    summaries = {choice.dest: choice.help or "" for choice in commands._choices_actions}
    width = max(shutil.get_terminal_size().columns - 2, WIDTH_MIN)

    def entry(name: str) -> str:
        first = f"  {name}".ljust(NAME_COLUMNS)
        return textwrap.fill(summaries[name], width, initial_indent=first, subsequent_indent=" " * NAME_COLUMNS)

    return "\n\n".join("\n".join([f"{title}:", *map(entry, names)]) for title, names in GROUPS.items())
