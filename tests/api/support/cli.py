"""Run the `runstate` command in the test process, which saves the start of an interpreter.

Use `chaos.harness.cli.run` for a command that runs a node, or whose process is the subject of the test.
"""

import io
import logging
import os
from contextlib import chdir, redirect_stderr, redirect_stdout
from pathlib import Path
from unittest.mock import patch

from chaos.harness.builds import tree_environ
from chaos.harness.cli import CommandResult
from runstate_api.cli import main


def run(folder: Path, *arguments: str, environ: dict[str, str] | None = None) -> CommandResult:
    """Run one command in `folder`, ignoring the shell's RUNSTATE_* variables. An uncaught exception fails the test."""
    out, err, log_level = io.BytesIO(), io.StringIO(), logging.root.level
    with (
        chdir(folder),
        patch.dict(os.environ, tree_environ() | (environ or {}), clear=True),
        patch.object(logging.root, "handlers", []),  # some commands configure logging
        io.TextIOWrapper(out, "utf-8", write_through=True) as stdout,
        redirect_stdout(stdout),
        redirect_stderr(err),
    ):
        try:
            status = main(arguments)
        except SystemExit as usage_error:
            status = int(usage_error.code or 0)
        finally:
            logging.root.setLevel(log_level)
        return CommandResult(status, out.getvalue().decode(), err.getvalue())
