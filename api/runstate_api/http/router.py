"""The routing table: a tree of path segments, built once from the endpoints.

A literal segment takes precedence over a field. If the literal branch lacks the method, the router tries the field
branch, so `/tasks/admit` and `/tasks/{id}` can coexist. Paths must match exactly; a trailing slash is not redirected.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field

from runstate_api.http.endpoint import Endpoint
from runstate_statemachine.core.declarations import Access

PREFIXES = {Access.SPACE: "/v1/spaces/{spaceId}", Access.KEY: "/v1", Access.OPERATOR: "/admin/v1"}

_FIELD = re.compile(r"\{([A-Za-z]+)\}")


@dataclass(slots=True)
class _Node:
    literals: dict[str, _Node] = field(default_factory=dict)
    any: _Node | None = None
    methods: dict[str, Endpoint] = field(default_factory=dict)


class Router:
    def __init__(self, endpoints: Iterable[Endpoint]) -> None:
        self._root = _Node()
        for endpoint in endpoints:
            node = self._root
            for segment in endpoint.template.split("/")[1:]:
                if _FIELD.fullmatch(segment):
                    node.any = node.any or _Node()
                    node = node.any
                else:
                    assert "{" not in segment, endpoint.template
                    node = node.literals.setdefault(segment, _Node())
            assert endpoint.method not in node.methods, f"{endpoint.method} {endpoint.template} is declared twice"
            node.methods[endpoint.method] = endpoint

    def match(self, method: str, segments: Sequence[str]) -> tuple[Endpoint, list[str]] | None:
        """Return the endpoint for a path's decoded segments and the values of its fields in order, or None."""
        values: list[str] = []
        node = self._root
        for segment in segments:  # fast path: the first branch that `_find` would try
            following = node.literals.get(segment)
            if following is None:
                following = node.any
                if following is None:
                    break
                values.append(segment)
            node = following
        else:
            endpoint = node.methods.get(method)
            if endpoint is not None:
                return endpoint, values
        values = []
        endpoint = _find(self._root, method, segments, 0, values)
        return None if endpoint is None else (endpoint, values)

    def allowed(self, segments: Sequence[str]) -> list[str]:
        """Return the sorted methods of a path. The list is empty for an unknown path."""
        return sorted({method for node in _matching_nodes(self._root, segments, 0) for method in node.methods})


def fields_of(template: str) -> list[str]:
    """Return the names of a template's fields, in order."""
    return _FIELD.findall(template)


def access_of(segments: Sequence[str]) -> Access | None:
    """Return the kind of key that an unknown path requires, so that a 401 or 403 takes precedence over the 404."""
    match segments:
        case ["v1", "spaces", _, *_]:
            return Access.SPACE
        case ["v1", *_]:
            return Access.KEY
        case ["admin", "v1", *_]:
            return Access.OPERATOR
    return None


def _find(node: _Node, method: str, segments: Sequence[str], depth: int, values: list[str]) -> Endpoint | None:
    if depth == len(segments):
        return node.methods.get(method)
    segment = segments[depth]
    literal = node.literals.get(segment)
    if literal is not None:
        found = _find(literal, method, segments, depth + 1, values)
        if found is not None:
            return found
    if node.any is not None:
        values.append(segment)
        found = _find(node.any, method, segments, depth + 1, values)
        if found is not None:
            return found
        values.pop()
    return None


def _matching_nodes(node: _Node, segments: Sequence[str], depth: int) -> Iterator[_Node]:
    if depth == len(segments):
        yield node
        return
    if (literal := node.literals.get(segments[depth])) is not None:
        yield from _matching_nodes(literal, segments, depth + 1)
    if node.any is not None:
        yield from _matching_nodes(node.any, segments, depth + 1)
