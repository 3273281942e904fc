"""Arguments that `once` leaves out of a key. `tests/frameworks` has the same with the real agent frameworks."""

import dataclasses
import threading
from dataclasses import dataclass
from typing import Any

import pytest

from runstate import ConfigError, OnceFailedError, Runstate
from runstate._core.identity.keys import work_key


@dataclass
class RunContext:
    __module__ = "pydantic_ai._run_context"
    deps: Any = None
    connection: Any = None


class ModelRetry(Exception):
    __module__ = "pydantic_ai.exceptions"


def live(deps: Any = None) -> RunContext:
    return RunContext(deps, threading.Lock())


def test_an_ignored_argument_is_in_neither_key_nor_fingerprint(client: Runstate) -> None:
    keys = []

    @client.once(ignore=["db", "trace"])
    def research(db, company, depth=1, **options):
        keys.append(client.context().key)
        return len(keys)

    assert research(object(), "acme", 2) == 1
    assert research(RunContext("other"), "acme", depth=2, trace=object()) == 1
    assert research(depth=2, company="acme", db=None) == 1
    assert research(None, "acme", 2, language="de") == 2
    assert keys == [work_key("research", ["acme", 2]), work_key("research", ["acme", 2], None, {"language": "de"})]
    with pytest.raises(TypeError, match="company"):
        research("acme")


def test_forget_needs_no_ignored_argument(client: Runstate) -> None:
    @client.once(ignore="db")
    def research(db, company):
        return company

    for args, kwargs in [((), {"company": "acme"}), ((None, "acme"), {}), ((), {"db": 1, "company": "acme"})]:
        research(object(), "acme")
        assert research.forget(*args, **kwargs)
    with pytest.raises(ConfigError, match=r"'company'.*To leave out db, pass the others by name"):
        research.forget("acme")


def test_ignoring_self_shares_only_within_a_class(client: Runstate) -> None:
    class Agent:
        @client.once(ignore=["self"])
        def research(self, company):
            return type(self).__name__

    class Critic(Agent):
        pass

    assert Agent().research("acme") == Agent().research("acme") == "Agent"
    assert Critic().research("acme") == "Critic"


def test_ignoring_self_keeps_classes_apart_after_an_edit(client: Runstate) -> None:
    def roles(source):
        namespace = {"__name__": "agents"}
        exec(source, namespace)
        base = type("Agent", (), {"role": client.once(namespace["role"], ignore="self")})
        return [type(name, (base,), {})().role() for name in ("Writer", "Critic")]

    assert roles("def role(self): return type(self).__name__") == ["Writer", "Critic"]
    assert roles("def role(self): return 'edited'") == ["Writer", "Critic"]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"ignore": ["bd"]}, "cannot ignore 'bd', because research has no such parameter; it has db, company"),
        ({"ignore": [0]}, "list of parameter names"),
        ({"ignore": True}, "list of parameter names"),
        ({"ignore": ["db"], "key": lambda db, company: company}, "no effect with key="),
    ],
)
def test_rejects_invalid_ignore(client: Runstate, options, message) -> None:
    def research(db, company): ...

    with pytest.raises(ConfigError, match=message):
        client.once(research, **options)


def test_a_context_is_left_out_only_if_the_call_has_no_key_with_it(client: Runstate) -> None:
    @client.once
    def research(ctx: "RunContext", company):
        return client.context().key

    assert research(live(), "acme") == research(company="acme", ctx=live()) == work_key("research", ["acme"])
    assert research(RunContext("ann"), "acme") == work_key("research", [RunContext("ann"), "acme"])
    assert research(None, "acme") == work_key("research", [None, "acme"])
    assert [research.forget(company="acme"), research.forget(live(), "acme")] == [True, False]
    with pytest.raises(ConfigError, match=r"type object.*ignore="):
        research(live(), object())


def test_a_class_of_the_same_name_in_another_package_is_not_left_out(client: Runstate) -> None:
    with pytest.raises(ConfigError, match="type RunContext"):
        client.once(lambda ctx: 1, name="research")(type("RunContext", (), {})())


def test_control_flow_exceptions_use_no_attempt(fresh: Runstate) -> None:
    errors = [*[ModelRetry()] * 25, LookupError(), ModelRetry(), LookupError()]

    @fresh.once(attempts=2, lease="10m")
    def research():
        raise errors.pop(0)

    for expected in [*map(type, errors[:-1]), OnceFailedError]:
        with pytest.raises(expected):
            research()
    assert errors == []


def test_an_mcp_context_is_refused_until_it_is_ignored(client: Runstate) -> None:
    context = dataclasses.make_dataclass("Context", [])
    context.__module__ = "fastmcp.server"

    def invoices(ctx, company):
        return company

    with pytest.raises(ConfigError, match="cannot cover the client in its MCP context"):
        client.once(invoices)(context(), "acme")
    assert client.once(invoices, ignore="ctx")(context(), "acme") == "acme"
