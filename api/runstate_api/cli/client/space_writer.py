"""An API client for the commands that change a space."""

from typing import Any

from runstate_api.cli.client.settings import Connection
from runstate_api.cli.client.space_reader import SpaceReader
from runstate_api.cli.core.errors import CommandError
from runstate_statemachine.schema.log_entry import FEATURE_LEVEL


class SpaceWriter(SpaceReader):
    """Reads and changes one space with an API key."""

    def __init__(self, connection: Connection) -> None:
        """Look up the key's space, and check the feature level before the command prompts, uploads or writes."""
        super().__init__(connection)
        require_current_level(self.feature_level)

    def change(self, method: str, path: str, body: object = None) -> dict[str, Any]:
        """Send a write to a path relative to the space. It is applied once, even if it fails over to another node."""
        return self._request(method, self.path(path), body)


def require_current_level(level: int) -> None:
    """Raise CommandError if a cluster at this feature level is too old for a command that changes a space's work."""
    if level < FEATURE_LEVEL:
        raise CommandError(
            f"this command needs feature level {FEATURE_LEVEL}, but the cluster is at level {level} (nothing was "
            "changed). Upgrade every node and remove the node option `max_feature_level`. The cluster then raises its "
            "level by itself."
        )
