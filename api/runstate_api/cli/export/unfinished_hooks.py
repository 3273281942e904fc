"""Keep an export from losing a failure hook. An import could restore its job, but not the ending that it is for."""

from runstate_api.cli.core.errors import CommandError
from runstate_api.cli.export.line_fields import space_records
from runstate_statemachine.core.context import View
from runstate_statemachine.primitives.queues.state import QUEUES
from runstate_statemachine.primitives.tasks import hooks, retries


def refuse_unfinished_hooks(view: View) -> None:
    """Raise CommandError if a hook has yet to run, or has failed and can be retried."""
    unfinished = (hook for hook in space_records(view, hooks.HOOKS) if retries.can_hook_run(view, hook))
    if names := sorted({view.rows(QUEUES)[hook.mailbox_id].name for hook in unfinished}):
        raise CommandError(
            f"failed to export the space: these queues have unfinished failure hooks: {', '.join(names)}. Let a worker "
            f"finish them, and retry those that have failed. To give them up, run `runstate stop {hooks.RUN_NAME}`"
        )
