"""A tool that runs a shell command only if a person approves it, and at most once. See ops/docs/messages.md.

A worker that imports this module serves the queue `coders`.
"""

import subprocess
import uuid

import runstate


@runstate.step
def shell(command: str) -> str:
    """Run a shell command, and return its output."""
    answer = runstate.ask(f"Run `{command}`?", timeout="3d")
    if answer is not True:
        return "The user has not approved this command."
    token = uuid.uuid4().hex
    first_token = runstate.step(lambda: token, name="start")()  # a replay gets the token of the first try
    if first_token != token:
        return "This command was interrupted. Check whether it has had its effect."
    return subprocess.getoutput(command)


@runstate.agent("coders")
def code(task: str) -> str:
    return shell("echo hello")  # stands for a model that calls the tool
