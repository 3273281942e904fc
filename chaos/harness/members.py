"""Add and remove the members of a running cluster with `runstate member`. The other nodes are not reconfigured."""

from collections.abc import Sequence

from chaos.harness.cli import CommandResult, operator_flags, run
from chaos.harness.cluster import READY_SECONDS, Cluster, Node
from chaos.harness.waiting import eventually

REMOVED_EXIT_STATUS = 69


def command(cluster: Cluster, *arguments: str, via: Sequence[Node] | None = None) -> CommandResult:
    """Run `runstate member` once, with the nodes in `via` (default: the members) as its endpoints."""
    urls = [node.url for node in via or cluster.nodes]
    return run(cluster.directory, "member", *arguments, *operator_flags(cluster, urls))


def _until_accepted(cluster: Cluster, *arguments: str, via: Sequence[Node] | None) -> CommandResult:
    """Repeat a change while the cluster has no leader, no quorum to spare or another change in progress."""
    results: list[CommandResult] = []

    def attempt() -> bool:
        results.append(result := command(cluster, *arguments, via=via))
        return result.status == 0 or not ("unavailable" in result.err or "CONFLICT" in result.err)

    eventually(attempt, within_seconds=READY_SECONDS, what=lambda: f"`member {' '.join(arguments)}`: {results[-1]}")
    return results[-1]


def begin_add(cluster: Cluster, node: Node, via: Sequence[Node] | None = None) -> None:
    """List a spare as a learner, without starting it."""
    added = _until_accepted(cluster, "add", node.id, cluster.member_address(node), via=via)
    assert added.status == 0, added
    cluster.spares.remove(node)
    cluster.nodes.append(node)


def add(cluster: Cluster, node: Node, via: Sequence[Node] | None = None) -> None:
    """Add a spare, start it unless it is running, and wait until it is a voter."""
    begin_add(cluster, node, via)
    if not node.alive:
        node.start()
    cluster.wait_ready([node])


def remove(cluster: Cluster, node: Node, via: Sequence[Node] | None = None, *, wait: bool = True) -> None:
    """Remove a member, which becomes a spare. With `wait`, return only when it has left the member list."""
    removed = _until_accepted(cluster, "remove", node.id, *([] if wait else ["--wait", "0"]), via=via)
    # An earlier attempt with an unknown outcome may have removed it.
    assert removed.status == 0 or f"{node.id!r} is not a member" in removed.err, removed
    cluster.nodes.remove(node)
    cluster.spares.append(node)


def wait_for_exit(node: Node) -> None:
    """Wait until a removed node exits by itself, and check its exit status and log."""
    eventually(lambda: not node.alive, within_seconds=READY_SECONDS, what=node.program.log_tail)
    assert node.program.status == REMOVED_EXIT_STATUS, node.program.log_tail()
    assert "Traceback" not in node.program.output(), node.program.log_tail()


def wait_for_agreement(cluster: Cluster) -> None:
    """Wait until every member lists exactly `cluster.nodes`, as connected voters."""
    expected = {node.id: ("voter", True) for node in cluster.nodes}
    lists: dict[str, object] = {}

    def poll() -> bool:
        for node in cluster.nodes:
            members = node.operator_call("GET", "/cluster").body.get("members", [])
            lists[node.id] = {member["id"]: (member["membership"], member["counts"]) for member in members}
        return all(listed == expected for listed in lists.values())

    cluster.wait_ready(cluster.nodes)
    eventually(poll, within_seconds=READY_SECONDS, what=lambda: f"the voters {', '.join(expected)}: {lists}")
