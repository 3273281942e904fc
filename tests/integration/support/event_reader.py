"""An event stream reader that fails over to the next node and resumes from its last position."""

import http.client
import threading
from contextlib import suppress
from itertools import count
from types import TracebackType
from urllib.parse import urlsplit

from chaos.harness.cluster import Node, Space
from chaos.harness.http import NO_RESPONSE

SILENCE_SECONDS = 30.0  # a node sends a keep-alive every ten seconds


class EventReader(threading.Thread):
    """Reads events until the `with` block ends.

    Attributes:
        ids: The event IDs in order of arrival.
        cursor: The position reached.
        read_from: The nodes that sent data.
        failure: The error that stopped the reader.
    """

    def __init__(self, space: Space, cursor: str) -> None:
        super().__init__(daemon=True)
        self.ids: list[str] = []
        self.cursor = cursor
        self.read_from: list[str] = []
        self.failure = ""
        self._space = space
        self._goes_on = threading.Event()
        self._goes_on.set()
        self._left = False

    def __enter__(self) -> EventReader:
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._left = True
        self._goes_on.set()

    def stand_still(self) -> None:
        """Stop reading but keep the connection open, so that the node's send buffer fills."""
        self._goes_on.clear()

    def go_on(self) -> None:
        self._goes_on.set()

    def run(self) -> None:
        for turn in count():
            node = self._space.cluster.nodes[turn % len(self._space.cluster.nodes)]
            with suppress(*NO_RESPONSE):
                self._read(node)
            if self._left or self.failure:
                return

    def _read(self, node: Node) -> None:
        """Read from one node until the stream ends or the reader is stopped."""
        address = urlsplit(node.url)
        connection = http.client.HTTPConnection(address.hostname or "", address.port, timeout=SILENCE_SECONDS)
        try:
            headers = {"Authorization": f"Bearer {self._space.key}", "Last-Event-ID": self.cursor}
            connection.request("GET", self._space.path("/watch/stream"), headers=headers)
            response = connection.getresponse()
            if response.status != 200:
                if response.status != 503:
                    self.failure = f"{node.id} answered {response.status}: {response.read()!r}"
                return
            self.read_from.append(node.id)
            self._follow(response)
        finally:
            connection.close()

    def _follow(self, response: http.client.HTTPResponse) -> None:
        cursor, has_data = "", False
        while (line := response.readline()) and not self._left:
            self._goes_on.wait()
            name, _, value = line.decode().rstrip("\n").partition(": ")
            if name == "id":
                cursor = value
            elif name == "event" and value == "error":
                self.failure = repr(response.readline())
                return
            elif name == "data":
                has_data = True
            elif not line.strip() and cursor:  # a blank line completes the event
                self.cursor = cursor
                if has_data:
                    self.ids.append(cursor)
                cursor, has_data = "", False
