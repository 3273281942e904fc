"""Run a real nginx without privileges, from a temporary directory, on loopback."""

import os
import re
import shutil
import socket
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from chaos.harness.ports import HOST, PortBlock
from chaos.harness.processes import Program
from chaos.harness.waiting import eventually

PAGE = Path(__file__).parents[2] / "ops/docs/reference/proxies.md"
NOBODY = 65_534

_MAIN = """
daemon off;
master_process off;  # one process, which dies with the tests
pid nginx.pid;
events {}
http {
    log_format brief '$status $request_uri';
    access_log access.log brief;
    client_body_temp_path body;
    proxy_temp_path proxy;
    fastcgi_temp_path fastcgi;
    scgi_temp_path scgi;
    uwsgi_temp_path uwsgi;
    include servers.conf;
}
"""


@dataclass(frozen=True)
class Nginx:
    """A running nginx. `url` has no path."""

    url: str
    folder: Path

    def count(self, status: int) -> int:
        """Return how many responses have had this status."""
        return sum(line.startswith(f"{status} ") for line in (self.folder / "access.log").read_text().splitlines())


@contextmanager
def serving(directives: str) -> Iterator[Nginx]:
    """Run one plain HTTP server with these directives, and defaults for everything else."""
    with _running(f"server {{ listen 443; {directives} }}", "http") as nginx:
        yield nginx


@contextmanager
def documented(nodes: Sequence[str], certificate: Path, key: Path) -> Iterator[Nginx]:
    """Run the manual's configuration, replacing only its addresses and the directory of its certificate."""
    (text,) = re.findall(r"^```nginx\n(.*?)^```", PAGE.read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL)
    for number, url in enumerate(nodes, 1):
        text = text.replace(f"n{number}.internal:7070", url.removeprefix("http://"))
    files = {"coord.pem": certificate.read_text(), "coord.key": key.read_text()}
    with _running(text.replace("/etc/nginx/tls/", ""), "https", files) as nginx:
        yield nginx


@contextmanager
def _running(servers: str, scheme: str, files: dict[str, str] | None = None) -> Iterator[Nginx]:
    executable = shutil.which("nginx") or shutil.which("nginx", path="/usr/sbin")
    if executable is None:
        pytest.skip("no nginx here; on Debian: apt-get install nginx")
    # Another user cannot enter pytest's directories.
    with tempfile.TemporaryDirectory(prefix="nginx-") as directory, PortBlock() as block:
        folder, port = Path(directory), block.ports[0]
        servers = servers.replace("listen 443", f"listen {HOST}:{port}")
        for name, text in {"nginx.conf": _MAIN, "servers.conf": servers, **(files or {})}.items():
            (folder / name).write_text(text)
        command = [executable, "-p", directory, "-c", "nginx.conf", "-e", "stderr"]
        if os.geteuid() == 0:
            for path in (folder, *folder.iterdir()):
                os.chown(path, NOBODY, NOBODY)
            user = [f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups", "--pdeathsig=keep"]
            command = [shutil.which("setpriv") or "setpriv", *user, *command]
        program = Program("nginx", command, folder / "error.log")

        def listens() -> bool:
            assert program.alive, program.log_tail()
            with socket.socket() as probe:
                return probe.connect_ex((HOST, port)) == 0

        try:
            eventually(listens, within_seconds=60, what=program.log_tail)
            yield Nginx(f"{scheme}://{HOST}:{port}", folder)
        finally:
            program.close()
