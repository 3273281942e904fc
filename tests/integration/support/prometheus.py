"""A real Prometheus server with the shipped configuration and rules."""

import json
import re
import shutil
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any
from urllib.parse import quote
from urllib.request import urlopen

import pytest

from chaos.harness.builds import ROOT
from chaos.harness.ports import HOST
from chaos.harness.processes import Program
from chaos.harness.waiting import eventually

PROGRAM = shutil.which("prometheus")
EVERY_SECOND = {"15s": "1s"}
needs_prometheus = pytest.mark.skipif(PROGRAM is None, reason="prometheus is missing: apt-get install prometheus")


class Prometheus:
    """The server's process and a client for its API."""

    def __init__(
        self,
        folder: Path,
        urls: Iterable[str],
        port: int,
        *,
        config: Mapping[str, str],
        rules: Mapping[str, str] | None = None,
    ) -> None:
        """Scrape the nodes at `urls`. `config` and `rules` map patterns in the shipped files to their replacements."""
        folder.mkdir()
        targets = {r"targets: \[.*\]": f"targets: {json.dumps([url.partition('://')[2] for url in urls])}"}
        for name, edits in {"prometheus.yml": {**config, **targets}, "alerts.yml": rules or {}}.items():
            text = (ROOT / "ops/prometheus" / name).read_text()
            for pattern, replacement in edits.items():
                text, found = re.subn(pattern, replacement, text)
                assert found, pattern
            (folder / name).write_text(text)
        self._url = f"http://{HOST}:{port}"
        self.program = Program(
            "prometheus",
            [
                str(PROGRAM),
                f"--config.file={folder / 'prometheus.yml'}",
                f"--storage.tsdb.path={folder / 'data'}",
                f"--web.listen-address={HOST}:{port}",
            ],
            folder / "log",
        )

    def wait_ready(self) -> None:
        eventually(lambda: "Server is ready" in self.program.output(), within_seconds=30, what=self.program.log_tail)

    def get(self, path: str) -> Any:
        with urlopen(f"{self._url}/api/v1/{path}", timeout=10) as response:
            return json.load(response)["data"]

    def has_data(self, query: str) -> bool:
        """Return whether the expression has data to graph."""
        return any(series["value"][1] != "NaN" for series in self.get(f"query?query={quote(query)}")["result"])

    def firing(self) -> list[Any]:
        return [alert for alert in self.get("alerts")["alerts"] if alert["state"] == "firing"]
