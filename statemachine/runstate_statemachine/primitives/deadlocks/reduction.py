"""Graph reduction: find the nodes of a wait-for graph that can never proceed, and the cycles among them.

Edges have weights. A node can proceed once the successors that can proceed weigh as much as it needs. This expresses
"all of", "any of" and counted units alike. Nodes that remain after the reduction are *stuck*.
"""

from collections import deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from typing import TypeVar

N = TypeVar("N", bound=Hashable)


def stuck_graph(
    roots: Iterable[N], expand: Callable[[N], tuple[int, Iterable[tuple[N, int]]]], edges_max: int
) -> dict[N, list[N]]:
    """Return the stuck nodes that the roots depend on, each with its stuck successors.

    The search stops reading a node's edges as soon as the node can proceed, so a pool with one unblocked holder costs
    little. A node with unread edges after `edges_max` is assumed to proceed.

    Args:
        expand: Returns the weight that a node needs, and its successors with their weights.
    """
    missing: dict[N, int] = {}  # the weight that each visited node still needs
    parents: dict[N, list[tuple[N, int]]] = {}
    path: list[tuple[N, Iterator[tuple[N, int]]]] = []

    def visit(node: N) -> None:
        if node not in missing:
            missing[node], edges = expand(node)
            path.append((node, iter(edges)))

    def credit(node: N, weight: int) -> None:
        credits = [(node, weight)]
        while credits:
            node, weight = credits.pop()
            missing[node] -= weight
            if missing[node] <= 0:
                credits += parents.pop(node, [])

    for root in roots:
        visit(root)
        while path:
            node, edges = path[-1]
            edge = next(edges, None) if missing[node] > 0 else None
            if edge is None:
                path.pop()
            elif edges_max == 0:
                credit(node, missing[node])
            else:
                edges_max -= 1
                successor, weight = edge
                visit(successor)
                if missing[successor] <= 0:
                    credit(node, weight)
                else:
                    parents.setdefault(successor, []).append((node, weight))
    graph: dict[N, list[N]] = {node: [] for node, weight in missing.items() if weight > 0}
    for successor, waiting in parents.items():
        for node, _ in waiting:
            if node in graph:
                graph[node].append(successor)
    return graph


def reachable(graph: Mapping[N, Sequence[N]], start: N) -> dict[N, N]:
    """Return the nodes that a path from `start` leads to, each with its predecessor on a shortest one."""
    found: dict[N, N] = {}
    pending = deque([start])
    while pending:
        node = pending.popleft()
        for successor in graph[node]:
            if successor not in found:
                found[successor] = node
                pending.append(successor)
    return found


def knot(graph: Mapping[N, Sequence[N]], start: N) -> list[N]:
    """Return the nodes that `start` leads to if all of them lead back to it, and otherwise none.

    A stuck node outside a knot depends on one, and may proceed once that has been broken.
    """
    ahead = reachable(graph, start)
    if start not in ahead:
        return []
    reverse: dict[N, list[N]] = {node: [] for node in ahead}
    for node in ahead:
        for successor in graph[node]:
            reverse[successor].append(node)
    return list(ahead) if len(reachable(reverse, start)) == len(ahead) else []


def shortest_cycle(graph: Mapping[N, Sequence[N]], start: N) -> list[N]:
    """Return a shortest cycle in edge order, ending with `start`, which must be on one."""
    predecessors, cycle = reachable(graph, start), [start]
    while predecessors[cycle[-1]] != start:
        cycle.append(predecessors[cycle[-1]])
    return cycle[::-1]
