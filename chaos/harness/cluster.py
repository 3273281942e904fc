"""Start, bootstrap, query and stop a cluster of real node processes.

Waits poll the nodes (`/readyz` and the operator API) instead of sleeping for a fixed time. Each cluster has its own
block of ports and keeps its data in the test's directory. The nodes die with the test process.
"""

import json
import os
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any

from chaos.harness.builds import ROOT, cli_module, tree_environ
from chaos.harness.fork_server import ForkServer, fork_server_for, fork_server_for_baseline
from chaos.harness.http import NO_RESPONSE, Reply, call, read_readiness, read_text
from chaos.harness.ports import HOST, PortBlock, free_addresses
from chaos.harness.processes import Program
from chaos.harness.waiting import eventually

OPERATOR_KEY = "rsop_of-the-integration-tests"
READY_SECONDS = 90.0
SMALL_DISK = {"disk_low_mib": 64, "disk_ballast_mib": 32, "disk_stop_mib": 16, "ballast_size_mib": 8}
_READINESS_TIMEOUT_SECONDS = 1.0
_READ_TIMEOUT_SECONDS = 20.0  # a busy node responds slowly


class Node:
    """One cluster member: its URL, configuration file, data directory and current process."""

    command: Sequence[str] = ("-m", "runstate_api.cli")  # arguments of the Python interpreter
    tree: Path = ROOT  # the source tree to run; a change applies at the next start
    by_fork = True  # use a fork server, unless `command` is not the tree's `runstate` command
    supervised = True  # pass --supervisor, which leaves some signals to the parent process

    def __init__(self, name: str, url: str, config_path: Path) -> None:
        """`config_path` must be in a directory that only this node uses."""
        self.id = name
        self.url = url
        self.config_path = config_path
        self.data = config_path.parent / "data"
        self._program: Program | None = None

    @property
    def program(self) -> Program:
        assert self._program is not None, f"{self.id} was never started"
        return self._program

    @property
    def started(self) -> bool:
        return self._program is not None

    @property
    def alive(self) -> bool:
        return self._program is not None and self._program.alive

    @property
    def fork_server(self) -> ForkServer | None:
        if not self.by_fork or self.command != ("-m", cli_module(self.tree)):
            return None
        return fork_server_for(self.id) if self.tree == ROOT else fork_server_for_baseline(self.tree)

    def start(self) -> None:
        assert not self.alive, f"{self.id} is already running"
        server = self.fork_server
        supervisor = os.getpid() if server is None else server.pid
        command = ["node", "--config", str(self.config_path)]
        command += ["--supervisor", str(supervisor)] if self.supervised else []
        self._program = Program(
            self.id,
            [sys.executable, *self.command, *command],
            self.config_path.parent / "log",
            environ=tree_environ(self.tree),
            fork_server=server,
        )

    def call(self, method: str, path: str, body: object = None, **options: Any) -> Reply:
        return call(self.url, method, path, body, **options)

    def text(self, path: str) -> str:
        return read_text(self.url + path, _READ_TIMEOUT_SECONDS)

    def metric(self, name: str) -> float:
        """Return the value of a metric without labels."""
        values = [line.split()[1] for line in self.text("/metrics").splitlines() if line.startswith(f"{name} ")]
        assert values, f"{self.id} has no metric {name}"
        return float(values[0])

    def operator_call(self, method: str, path: str, body: object = None) -> Reply:
        """Call the operator API."""
        return self.call(method, f"/admin/v1{path}", body, key=OPERATOR_KEY)

    def readiness(self) -> dict[str, Any]:
        return read_readiness(self.url, _READINESS_TIMEOUT_SECONDS)

    @property
    def ready(self) -> bool:
        return bool(self.readiness().get("ready"))


class Cluster:
    """A cluster whose nodes share one parent directory. As a context manager, it kills them on exit.

    Attributes:
        nodes: The members. `chaos.harness.members` adds and removes them.
        spares: The nodes that are not members yet, or no longer. Clients have their URLs too.
    """

    bootstrap_command: Sequence[str] = ()  # arguments of the Python interpreter; the default is the first node's build

    def __init__(self, directory: Path, count: int = 3, options: Mapping[str, object] | None = None) -> None:
        """Write the configuration files. `options` apply to every node and use the file's key names."""
        self.directory = directory
        self.programs: list[Program] = []  # related processes, whose logs a failed test also prints
        directory.mkdir(parents=True, exist_ok=True)
        self.archive = directory / "archive"  # each node's committed entries, for `chaos.harness.committed_log`
        self._block = PortBlock()
        self._spare_blocks: list[PortBlock] = []
        (directory / "operator.key").write_text(OPERATOR_KEY)
        ports, peer_ports = self._block.ports[:count], self._block.ports[count : 2 * count]
        self._peers = {f"n{i + 1}": f"{HOST}:{port}" for i, port in enumerate(peer_ports)}
        self._options = options or {}
        self.nodes = [self._new_node(name, port, name) for name, port in zip(self._peers, ports, strict=True)]
        self.spares: list[Node] = []
        for node in self.nodes:
            self.configure(node)

    def _new_node(self, name: str, port: int, folder: str) -> Node:
        scheme = "https" if "https_certificate" in self._options else "http"
        (self.directory / folder).mkdir(exist_ok=True)
        return Node(name, f"{scheme}://{HOST}:{port}", self.directory / folder / "node.toml")

    def __enter__(self) -> "Cluster":
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        for node in self.all_nodes:
            if node.alive:
                node.program.kill()
        for block in (self._block, *self._spare_blocks):
            block.close()

    # ------------------------------------------------------------------ lifecycle

    def configure(self, node: Node, **options: object) -> None:
        """Write a node's configuration file, overriding the shared options. It applies at the next start."""
        values: dict[str, object] = {
            "id": node.id,
            "listen": node.url.partition("://")[2],
            "data": str(node.data),
            "operator_key_file": str(self.directory / "operator.key"),
            "election_timeout_ms": [300, 600],
            "local": True,
            **SMALL_DISK,
            "journal_archive": str(self.archive),
            **self._options,
            **options,
        }
        lines = [f"{name} = {json.dumps(value, ensure_ascii=False)}" for name, value in values.items()]
        peers = self.addresses(node).items()
        lines += ["", "[peers]", *(f"{name} = {json.dumps(address)}" for name, address in peers)]
        node.config_path.write_text("\n".join(lines) + "\n")

    def spare(self, name: str) -> Node:
        """Configure a node with new addresses and an empty data directory. A former member may have the same ID."""
        self._spare_blocks.append(block := PortBlock())
        port, peer_port = block.ports[:2]
        node = self._new_node(name, port, f"{name}-{port}" if name in self._peers else name)
        self._peers[name] = f"{HOST}:{peer_port}"
        self.spares.append(node)
        self.configure(node)
        return node

    def move(self, node: Node) -> None:
        """Give a stopped node new addresses, and update the configuration files of all nodes."""
        node.url = f"http://{HOST}:{self._block.ports[-1]}"
        self._peers[node.id] = free_addresses(1)[0]
        for each in self.nodes:
            self.configure(each)

    def addresses(self, node: Node) -> Mapping[str, str]:
        """Return the peer address at which this node reaches each member, including itself."""
        return {each.id: self._peers[each.id] for each in (*self.nodes, node)}

    def member_address(self, node: Node) -> str:
        """Return the address to give `runstate member add`."""
        return self._peers[node.id]

    def start(self) -> "Cluster":
        """Start all nodes, bootstrap the cluster, and wait until all nodes are ready."""
        for node in self.nodes:
            node.start()
        self.bootstrap()
        self.wait_ready()
        return self

    def bootstrap(self) -> None:
        first = self.nodes[0]
        command = self.bootstrap_command or ("-m", cli_module(first.tree))
        flags = ["--quiet-period", "0"] if first.tree == ROOT else []  # released builds lack the flag
        program = Program(
            "bootstrap",
            [sys.executable, *command, "bootstrap", *flags, "--config", str(first.config_path)],
            self.directory / "bootstrap.log",
            environ=tree_environ(first.tree),
            fork_server=first.fork_server,
        )
        status = program.wait(READY_SECONDS)
        assert status == 0, program.log_tail()

    def wait_ready(self, nodes: Iterable[Node] | None = None, within_seconds: float = READY_SECONDS) -> None:
        """Wait until the nodes (default: all running ones) are ready. Raises AssertionError as soon as one exits."""
        awaited = [node for node in self.nodes if node.alive] if nodes is None else list(nodes)
        states: dict[str, object] = {}

        def poll() -> bool:
            for node in awaited:
                assert node.alive, f"{node.id} died:\n{node.program.log_tail()}"
                states[node.id] = node.readiness()
            return all(isinstance(state, dict) and state.get("ready") for state in states.values())

        eventually(poll, within_seconds=within_seconds, what=lambda: f"all ready: {states}")

    def restart(self, nodes: Iterable[Node]) -> None:
        """Start these stopped nodes, and wait until all running nodes are ready."""
        for node in nodes:
            node.start()
        self.wait_ready()

    def rejoin(self, node: Node) -> None:
        """Start a node that has lost its disk, and wait until it serves requests as a learner."""
        node.start()
        eventually(
            lambda: node.readiness().get("learner"),
            within_seconds=READY_SECONDS,
            what=lambda: f"{node.id} is a learner: {node.readiness()}\n{node.program.log_tail()}",
        )

    def heal(self) -> None:
        """Resume paused nodes, start stopped ones, and wait until all are ready."""
        for node in self.nodes:
            if node.alive:
                node.program.resume()
        self.restart(node for node in self.nodes if not node.alive)

    def stop(self) -> None:
        """Send SIGTERM to each node, and assert that it exits with status 0."""
        for node in self.nodes:
            if node.alive:
                node.program.resume()
        # Stop one at a time, so that each leader but the last can transfer leadership.
        for node in self.nodes:
            if node.alive:
                status = node.program.terminate()
                assert status == 0, node.program.log_tail()

    # ------------------------------------------------------------------ inspection

    @property
    def all_nodes(self) -> list[Node]:
        return [*self.nodes, *self.spares]

    @property
    def urls(self) -> list[str]:
        return [node.url for node in self.all_nodes]

    def node(self, name: str) -> Node:
        return next(node for node in self.nodes if node.id == name)

    def leader(self, among: Sequence[Node] | None = None, within_seconds: float = 15.0) -> Node:
        """Wait until the nodes in `among` (default: all running ones) agree that one of them leads, and return it."""
        asked = [node for node in self.nodes if node.alive] if among is None else among
        states: dict[str, dict[str, Any]] = {}

        def poll() -> Node | None:
            states.update({node.id: node.readiness() for node in asked})
            names = {state.get("leader") for state in states.values()}
            terms = {state.get("term") for state in states.values()}
            name = names.pop() if len(names) == 1 and len(terms) == 1 else None
            return self.node(name) if name in states else None

        leader = eventually(poll, within_seconds=within_seconds, what=lambda: f"one leader: {states}")
        assert leader is not None
        return leader

    def followers(self) -> list[Node]:
        leader = self.leader()
        return [node for node in self.nodes if node is not leader]

    def digests(self, within_seconds: float = 20.0) -> dict[str, str]:
        """Return each node's chain digest at an applied index common to all nodes."""
        seen: dict[str, dict[int, str]] = {node.id: {} for node in self.nodes}

        def poll() -> dict[str, str] | None:
            for node in self.nodes:
                state = _success(node.operator_call("GET", "/cluster"))
                seen[node.id][state["applied"]] = state["chain"]
            shared = set.intersection(*(set(chains) for chains in seen.values()))
            return {name: chains[max(shared)] for name, chains in seen.items()} if shared else None

        digests = eventually(poll, within_seconds=within_seconds, what=lambda: f"a common applied index: {seen}")
        assert digests is not None
        return digests

    def wait_for_compaction(self, within_seconds: float = 60.0) -> None:
        """Wait until the running nodes have compacted their current entries, so that a stopped one needs a snapshot.

        The cluster must be receiving writes, and have `log_kept_entries = 0`.
        """
        running = [node for node in self.nodes if node.alive]
        last = max(_success(node.operator_call("GET", "/cluster"))["last"] for node in running)

        def snapshot_after(node: Node, index: float) -> float:
            return eventually(
                lambda: found if (found := node.metric("runstate_raft_image_index")) > index else 0,
                within_seconds=within_seconds,
                what=f"a snapshot of {node.id} after index {index:.0f}",
            )

        # A node compacts its log only up to the snapshot before its latest one.
        for node, index in [(node, snapshot_after(node, last)) for node in running]:
            snapshot_after(node, index)

    def logs(self) -> list[tuple[str, str]]:
        """Return the name and log tail of each process, for the report of a failed test."""
        programs = [node.program for node in self.all_nodes if node.started] + self.programs
        return [(program.name, program.log_tail()) for program in programs]

    # ------------------------------------------------------------------ spaces

    def space(
        self,
        name: str = "tests",
        permissions: Sequence[str] = ("work", "resource_config", "read", "admin"),
        organization: str = "org_default",
    ) -> "Space":
        """Create a space with an API key."""
        body = {"name": name, "organizationId": organization}
        made = _success(self.nodes[0].operator_call("POST", "/spaces", body))
        key = _success(
            self.nodes[0].operator_call(
                "POST", f"/spaces/{made['id']}/keys", {"name": name, "permissions": list(permissions)}
            )
        )
        return Space(self, made["id"], key["key"])


class Space:
    """A space and its API key, with helpers that send requests to any node."""

    def __init__(self, cluster: Cluster, space_id: str, key: str) -> None:
        self.cluster = cluster
        self.id = space_id
        self.key = key

    def path(self, path: str) -> str:
        return f"/v1/spaces/{self.id}{path}"

    def call(self, node: Node, method: str, path: str, body: object = None, **options: Any) -> Reply:
        return node.call(method, self.path(path), body, key=self.key, **options)

    def do(self, node: Node, method: str, path: str, body: object = None, **options: Any) -> dict[str, Any]:
        """Send a request, assert that it succeeds, and return the response body."""
        return _success(self.call(node, method, path, body, **options))

    def environ(self, node: Node | None = None) -> dict[str, str]:
        """Return the environment variables of a client of this space, with `node` as the first endpoint."""
        urls = self.cluster.urls
        if node is not None:
            urls = [node.url, *(url for url in urls if url != node.url)]
        return {
            "RUNSTATE_BASE_URL": urls[0],
            "RUNSTATE_ENDPOINTS": ",".join(urls),
            "RUNSTATE_API_KEY": self.key,
            "RUNSTATE_SPACE_ID": self.id,
        }

    def retry_while_unavailable(self, attempt: Callable[[], Reply], within_seconds: float = 30.0) -> Reply:
        """Retry an idempotent request on connection errors and 503, and return the first other response."""
        last: list[object] = []

        def once() -> Reply | None:
            try:
                last[:] = [reply := attempt()]
            except NO_RESPONSE as error:
                last[:] = [error]
                return None
            return None if reply.status == 503 else reply

        reply = eventually(once, within_seconds=within_seconds, what=lambda: f"a response; last attempt: {last}")
        assert reply is not None
        return reply


def _success(reply: Reply) -> dict[str, Any]:
    assert reply.status < 300, reply
    return reply.body
