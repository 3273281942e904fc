"""Different work gets different results within one process, and the same work shares one. Warnings are errors."""

import asyncio
import dataclasses
import functools
import threading
from collections import namedtuple
from typing import Any

import pydantic
import pytest

from runstate import OnceFailedError, Runstate
from tests.sdk.support.workers import serving

pytestmark = pytest.mark.slow


@pytest.fixture
def rs(fresh: Runstate) -> Runstate:
    return fresh


def fetch_in(module: str, source: str = "def fetch(topic): return __name__") -> Any:
    namespace: dict[str, Any] = {"__name__": module}
    exec(source, namespace)
    return namespace["fetch"]


def test_functions_of_one_name_each_run_once(rs: Runstate) -> None:
    modules = ["news", "prices", "vendor.news"]
    source = "async def fetch(topic): return __name__"

    async def together() -> list[str]:
        return await asyncio.gather(*[rs.once(fetch_in(module, source))("acme") for module in modules * 2])

    with pytest.warns(UserWarning, match="a copy of the function"):
        assert asyncio.run(together()) == modules * 2
    assert [rs.once(fetch_in(module, "def fetch(topic): return 'edited'"))("acme") for module in modules] == modules


def test_a_failure_is_not_shared_with_another_function(rs: Runstate) -> None:
    with pytest.raises(OnceFailedError):
        rs.once(fetch_in("news", "def fetch(topic): 1 / 0"), attempts=1)("acme")
    assert rs.once(fetch_in("prices"))("acme") == "prices"


def test_an_explicit_name_shares_with_any_function(rs: Runstate) -> None:
    assert rs.once(fetch_in("news"))("acme") == "news"
    assert rs.once(fetch_in("prices"), name="fetch")("acme") == "news"
    assert rs.once(functools.partial(max, "z"), name="fetch")("acme") == "news"


@pytest.mark.parametrize("name", [None, "search"])
def test_a_keyword_differs_from_a_positional_dict(rs: Runstate, name: str | None) -> None:
    @rs.once(name=name)
    def find(text: str, filters: Any = None, limit: int = 10) -> Any:
        return [filters, limit]

    assert find("a", {"limit": 5}) == [{"limit": 5}, 10]
    assert find("a", limit=5) == [None, 5]


def test_key_functions_replace_the_arguments_only(rs: Runstate) -> None:
    news, prices = (rs.once(fetch_in(module), key=lambda _: "k") for module in ("news", "prices"))
    with pytest.warns(UserWarning, match="name='fetch'"):
        assert [news(object()), prices(object()), news(1), prices(1)] == ["news", "prices"] * 2
    long = "x" * 254
    assert rs.once(lambda: 1, name=f"{long}:b", key=lambda: "c" * 253)() == 1
    assert rs.once(lambda: 2, name=long, key=lambda: "b:" + "c" * 253)() == 2


def test_records_with_equal_json_differ_by_class_and_by_omitted_fields(rs: Runstate) -> None:
    class Pet(pydantic.BaseModel):
        name: str

    class Dog(Pet):
        breed: str

    class Order(pydantic.BaseModel):
        pet: Pet

    values = [
        {"name": "a"},
        Pet(name="a"),
        *(dataclasses.make_dataclass(kind, ["name"])("a") for kind in ("Buy", "Sell")),
        *(namedtuple(kind, "name")("a") for kind in ("Buy", "Sell")),
        *(Order(pet=pet) for pet in (Pet(name="a"), Dog(name="a", breed="pug"), Dog(name="a", breed="collie"))),
    ]
    numbers = iter(range(100))
    number = rs.once(lambda _: next(numbers), name="number")
    assert [number({"in": [value]}) for value in values * 2] == list(range(len(values))) * 2


def test_equal_values_share_a_result(rs: Runstate) -> None:
    box = dataclasses.make_dataclass("Box", ["content"])
    show = rs.once(repr)
    assert show(box({"a": (1, 2), "b": 1.0})) == show(box({"b": 1, "a": [1, 2]}))


def test_inherited_methods_differ_by_the_class_of_the_receiver(rs: Runstate) -> None:
    @dataclasses.dataclass
    class Agent:
        def role(self) -> str:
            return type(self).__name__

        decorated = rs.once(role)
        keyed = rs.once(role, key=lambda _: "k")

    writer, critic = (type(name, (Agent,), {})() for name in ("Writer", "Critic"))
    assert [writer.decorated(), critic.decorated()] == ["Writer", "Critic"]
    assert [rs.once(writer.role)(), rs.once(critic.role)()] == ["Writer", "Critic"]
    assert [writer.keyed(), critic.keyed()] == ["Writer", "Critic"]


class Account:
    def __init__(self, tenant: str) -> None:
        self._tenant, self.lock, self.calls = tenant, threading.Lock(), 0

    def invoices(self) -> str:
        self.calls += 1
        return self._tenant


MODULE_FUNCTIONS = {module: fetch_in(module) for module in ("first", "second", "third")}


def closure(settings: Any) -> Any:
    def ask() -> str:
        return repr(settings)

    return ask


def with_default(model: str) -> Any:
    def ask(model: str = model) -> str:
        return model

    return ask


@pytest.mark.parametrize(
    "bind",
    [
        closure,
        with_default,
        lambda value: closure({"models": [value]}),
        lambda value: closure(MODULE_FUNCTIONS[value]),
        lambda value: Account(value).invoices,
        lambda value: functools.update_wrapper(functools.partial(repr, value), repr),
    ],
)
def test_one_definition_shares_only_when_bound_to_equal_values(rs: Runstate, bind: Any) -> None:
    results = [rs.once(bind(value))() for value in ("first", "second", "third") * 2]
    assert (len(set(results)), results[:3]) == (3, results[3:])


def test_counters_and_logs_do_not_count(rs: Runstate) -> None:
    account, log, count = Account("acme"), list[int](), 0

    def work() -> int:
        nonlocal count
        count += 1
        log.append(count)
        return count

    assert [(rs.once(work)(), rs.once(account.invoices)()) for _ in range(2)] == [(1, "acme")] * 2


def test_large_integers_stay_exact_in_keys_inputs_and_results(rs: Runstate) -> None:
    ids = [*(1_310_000_000_000_000_000 + n for n in range(4)), 2**64 + 1, -(2**127) - 1, 10**400]
    inputs = [*ids, *({"ids": [each]} for each in ids)]
    load, queue = rs.once(lambda value: value, name="load"), rs.queue("load", lambda value: value)
    assert [load(value) for value in inputs * 2] == inputs * 2
    with serving(rs):
        assert [queue(value) for value in inputs] == inputs
        assert queue.gather(inputs) == inputs
