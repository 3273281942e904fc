"""`runstate completion`: print a completion script for bash, zsh or fish.

shtab generates the script from the argument parsers. It is static, so completing a word starts no process.
"""

import argparse
import shlex
from functools import partial

lazy import shtab

from runstate_api.cli.core.types import Commands

SHELLS = ("bash", "zsh", "fish")

# shtab's script for zsh fails under `source`. Inside `eval` it also works there, and as `_runstate` in `fpath`.
ZSH = """#compdef runstate
eval {script}
if [[ $funcstack[1] == _runstate ]]; then _shtab_runstate "$@"; fi"""


def register(commands: Commands, root: argparse.ArgumentParser) -> None:
    completion = commands.add_parser(
        "completion",
        help="print a shell completion script",
        description='Print a shell completion script. To load it in bash, run `eval "$(runstate completion bash)"`, '
        "and likewise in zsh. In fish, run `runstate completion fish | source`. To load it in every new shell, add "
        "that line to ~/.bashrc, ~/.zshrc (after `compinit`) or ~/.config/fish/config.fish.",
    )
    completion.add_argument("shell", metavar="SHELL", choices=SHELLS, help=f"one of {', '.join(SHELLS)}")
    completion.set_defaults(run=partial(_run, root))


def _run(root: argparse.ArgumentParser, arguments: argparse.Namespace) -> int:
    def prepare(parser: argparse.ArgumentParser) -> None:
        parser.description = None  # shtab would show it instead of the command's one-line summary
        for action in parser._actions:
            if isinstance(action, argparse._SubParsersAction):
                action.help = None  # the root hides its commands to list them in groups, and shtab would skip them
                for command in action.choices.values():
                    prepare(command)
            elif action.metavar in ("PATH", "FILE", "DIR"):
                vars(action)["complete"] = shtab.DIRECTORY if action.metavar == "DIR" else shtab.FILE

    prepare(root)
    script = shtab.complete(root, arguments.shell)
    print(ZSH.format(script=shlex.quote(script)) if arguments.shell == "zsh" else script)
    return 0
