"""The routing table, with synthetic paths and with all declared ones."""

from __future__ import annotations

from dataclasses import dataclass

import pytest

from runstate_api.http.endpoint import Result
from runstate_api.http.request import Call
from runstate_api.http.router import PREFIXES, Router, access_of, fields_of
from runstate_statemachine import registry
from runstate_statemachine.core.declarations import OPERATIONS, QUERIES, Access

assert registry.PRIMITIVES


@dataclass(frozen=True)
class FakeEndpoint:
    """An endpoint that is routed to but never called."""

    method: str
    template: str
    name: str = ""
    access: Access | None = None

    async def handle(self, call: Call) -> Result:
        raise AssertionError(call)


SPOTS = [
    FakeEndpoint("GET", "/tasks"),
    FakeEndpoint("POST", "/tasks"),
    FakeEndpoint("POST", "/tasks/admit"),
    FakeEndpoint("GET", "/tasks/{id}"),
    FakeEndpoint("POST", "/tasks/{id}/cancel"),
    FakeEndpoint("PUT", "/mailboxes/by-name/{name}"),
    FakeEndpoint("POST", "/mailboxes/{id}/messages"),
    FakeEndpoint("GET", "/"),
]
ROUTER = Router(SPOTS)


def find(method: str, path: str) -> tuple[str, list[str]] | None:
    found = ROUTER.match(method, path.split("/")[1:])
    return None if found is None else (found[0].template, found[1])


@pytest.mark.parametrize(
    ("method", "path", "template", "values"),
    [
        ("GET", "/tasks", "/tasks", []),
        ("POST", "/tasks/admit", "/tasks/admit", []),
        ("GET", "/tasks/admit", "/tasks/{id}", ["admit"]),
        ("POST", "/tasks/admit/cancel", "/tasks/{id}/cancel", ["admit"]),
        ("GET", "/tasks/", "/tasks/{id}", [""]),
        ("PUT", "/mailboxes/by-name/messages", "/mailboxes/by-name/{name}", ["messages"]),
        ("POST", "/mailboxes/by-name/messages", "/mailboxes/{id}/messages", ["by-name"]),
        ("GET", "/", "/", []),
    ],
)
def test_literals_win_and_fields_catch_the_rest(method: str, path: str, template: str, values: list[str]) -> None:
    assert find(method, path) == (template, values)


@pytest.mark.parametrize("path", ["/task", "/tasks/1/cancel/", "/tasks/1/2/3", "//tasks", "/mailboxes/by-name"])
def test_unknown_path_does_not_match(path: str) -> None:
    assert find("GET", path) is None
    assert find("POST", path) is None


def test_allowed_methods_are_those_of_every_branch() -> None:
    assert ROUTER.allowed(["tasks"]) == ["GET", "POST"]
    assert ROUTER.allowed(["tasks", "admit"]) == ["GET", "POST"]
    assert ROUTER.allowed(["mailboxes", "by-name", "messages"]) == ["POST", "PUT"]
    assert ROUTER.allowed(["nothing"]) == []


def test_a_path_is_declared_once() -> None:
    with pytest.raises(AssertionError, match="declared twice"):
        Router([FakeEndpoint("GET", "/a/{x}"), FakeEndpoint("GET", "/a/{y}")])


def test_every_declaration_matches_its_path() -> None:
    spots = [
        FakeEndpoint(d.method, PREFIXES[d.access] + d.path, d.name)
        for d in (*OPERATIONS.values(), *QUERIES.values())
        if d.path
    ]
    router = Router(spots)
    for spot in spots:
        parts = [f"<{part[1:-1]}>" if part[:1] == "{" else part for part in spot.template.split("/")[1:]]
        assert router.match(spot.method, parts) == (spot, [f"<{name}>" for name in fields_of(spot.template)])


def test_access_of_an_unknown_path_follows_its_prefix() -> None:
    assert access_of(["v1", "spaces", "spc_1", "nothing"]) is Access.SPACE
    assert access_of(["v1", "nothing"]) is Access.KEY
    assert access_of(["admin", "v1", "nothing"]) is Access.OPERATOR
    assert access_of(["nothing"]) is None
    assert access_of([]) is None
