"""Move the simulated server's space with the real export and import."""

import io
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

from runstate_api.cli.client import http
from runstate_api.cli.client.settings import Connection
from runstate_api.cli.export.exporter import export
from runstate_api.cli.export.importer import Importer
from runstate_cluster.backup.create import back_up_machine
from tests.sdk_simulation.world.network import URL
from tests.sdk_simulation.world.server import OPERATOR_KEY


def move_space(server):
    """Import the space under another name, and make the server's clients use that one. Its workers must have ended."""
    Path("backup").write_bytes(b"".join(back_up_machine(server.replica.machine, server.replica.node_id)))
    export(server.space_id, "export", "backup", None)
    importer = Importer(Connection((URL,), OPERATOR_KEY), Path("export"), name="moved")
    with patch.object(http, "connection_to", lambda *_: _Connection(server)):
        server.enter_space(importer.run())


class _Connection:
    """Stands in for `http.client.HTTPConnection`."""

    sock = None

    def __init__(self, server):
        self._server = server

    def request(self, method, target, body, headers):
        self._response = self._server.fetch(method, target, headers, body)

    def getresponse(self):
        response = self._response
        return SimpleNamespace(
            status=response.status, read=io.BytesIO(response.body).read, getheader=response.headers.get
        )

    def close(self):
        pass
