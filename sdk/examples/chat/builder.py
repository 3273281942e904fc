"""An agent whose sandbox outlasts a wait, and is deleted however the job ends. `python -m chat.worker` serves it."""

import runstate

from . import sandboxes

create = runstate.step(sandboxes.create)
run = runstate.step(sandboxes.run)
delete = runstate.step(sandboxes.delete)


@runstate.agent("builders")
def build(command: str) -> str:
    context = runstate.context()
    assert context is not None
    assert context.job_id is not None
    name = context.job_id
    create(name)
    output = run(name, command) if runstate.ask(f"Run {command}?") is True else "declined"
    delete(name)
    return output


@build.on_failure(undo=True)
def clean_up(failure: runstate.Failure[str]) -> None:
    delete(failure.job_id)
