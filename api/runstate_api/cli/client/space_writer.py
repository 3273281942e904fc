"""An API client for the commands that change a space."""

from typing import Any

from runstate_api.cli.client.space_reader import SpaceReader


class SpaceWriter(SpaceReader):
    """Reads and changes one space with an API key."""

    def change(self, method: str, path: str, body: object = None) -> dict[str, Any]:
        """Send a write to a path relative to the space. It is applied once, even if it fails over to another node."""
        return self._request(method, self.path(path), body)
