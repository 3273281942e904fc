"""The TypeScript SDK computes the same keys and amounts as the Python SDK, and has a counterpart of its whole API."""

import inspect
import json
import random
import re
import struct
import subprocess
import sys
from collections.abc import Callable, Iterable
from decimal import Decimal
from typing import Any

import pytest

import runstate
from chaos.harness.node_sdk import PACKAGE
from runstate._core.identity.keys import hash_args
from runstate._core.values import money
from runstate.config import Options
from runstate.config.units import to_minor
from runstate.llm.prices import Prices
from runstate.llm.usage import Demand, Usage
from tests.sdk.core.values.test_keys import random_value

pytestmark = pytest.mark.slow

CALLS = """
import { text } from 'node:stream/consumers';
import { parse } from './dist/core/runtime/json.js';
import { hashArguments } from './dist/core/identity/keys.js';
import { decimalToMinor, formatAmount, parseAmount } from './dist/core/runtime/money.js';

const functions = {
  key: hashArguments,
  exact: (amount) => formatAmount(parseAmount(amount, 'cost')),
  minor: decimalToMinor,
};
const outcomes = parse(await text(process.stdin)).map(([name, args]) => {
  try {
    return functions[name](...args);
  } catch (error) {
    return error.name;
  }
});
console.log(JSON.stringify(outcomes));
"""
COSTS = """
import { json } from 'node:stream/consumers';
import { Prices } from './dist/llm/prices.js';
import { formatAmount } from './dist/core/runtime/money.js';

const calls = await json(process.stdin);
const cost = async ([model, counts]) => formatAmount((await new Prices().quote({ model })).priceOf({ counts }).amount);
console.log(JSON.stringify(await Promise.all(calls.map(cost))));
"""
FUNCTIONS: dict[str, Callable[..., str]] = {
    "key": hash_args,
    "exact": lambda amount: money.text(money.parse(amount, "cost")),
    "minor": to_minor,
}

# Python names whose counterpart is not their camelCase form.
RENAMED = {
    "__version__": "VERSION",
    "AsyncRunstate": "Runstate",
    "BudgetsAdminAPI": "BudgetsAPI",
    "aclose": "close",
    "lost_event": "signal",
    "raise_if_lost": "throwIfLost",
    "stop_event": "signal",
}
PYTHON_ONLY = {
    # Types that TypeScript writes inline.
    *("BudgetRequirement", "RunState", "Signal", "UnitsRequirement", "Waiting", "WorkerStatus"),
    # `budget` as a `with` block, and the method of a class that TypeScript writes as plain options.
    *("BudgetContext", "Backoff.delay"),
    # `limit` as a `with` block, and an option that lists parameter names, which JavaScript does not keep.
    *("LimitContext", "Runstate.once(ignore)"),
    # TypeScript has `ReadableStream` for this.
    "SseBody",
    # Threads for synchronous handlers.
    *("Runstate.serve(reuse_threads)", "MailboxRef.consume(reuse_threads)"),
    # In Node, a context follows all asynchronous work of a thread.
    "Runstate.queue(thread_pools)",
    # Internals that released Python clients exported.
    *("Config", "map_error", "resolve_config"),
    # Internals that `gather` uses, and the awaitable form of calling a queue.
    *("Queue.address", "Queue.task", "Queue.acall"),
    # Only a failure hook gets it, and TypeScript has the type `StepToUndo` for that.
    "JobStep.key",
}


def node(*arguments: str, stdin: str = "") -> Any:
    done = subprocess.run(["node", *arguments], cwd=PACKAGE, input=stdin, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def random_integer(rng: random.Random) -> int:
    """Return an integer near a double, or near the digits that JavaScript prints for one."""
    double = float(rng.getrandbits(rng.randrange(50, 90)))
    return rng.choice([1, -1]) * (int(rng.choice([double, Decimal(repr(double))])) + rng.choice([0, 0, 1, -1]))


def random_amount(rng: random.Random) -> float | int | str:
    decimal = rng.randrange(10 ** rng.randrange(1, 17)) / 10 ** rng.randrange(18)
    return rng.choice(
        [
            decimal,
            repr(decimal),
            f"{decimal:.{rng.randrange(16)}f}",
            rng.randrange(2**53),
            rng.randrange(10**7) * rng.choice([2.5e-6, 3.75e-8, 1.1]) + rng.randrange(10**5) / 1e6 * 15,
            rng.randrange(10**5) / 100 - rng.randrange(10**4) / 100,
            rng.randrange(1, 2**20) / 2 ** rng.randrange(40),  # has exact ties in decimal rounding
            rng.random() * 10 ** rng.randrange(-16, 22),
            abs(struct.unpack("<d", rng.randbytes(8))[0]),
        ]
    )


def test_random_keys_and_amounts_agree() -> None:
    def outcome(name: str, arguments: list[Any]) -> str:
        try:
            return FUNCTIONS[name](*arguments)
        except runstate.ConfigError:
            return "ConfigError"

    rng = random.Random(22)
    calls: list[Any] = [("key", [[random_value(rng) for _ in range(rng.randrange(4))]]) for _ in range(3000)]
    calls += [("key", [[random_integer(rng)]]) for _ in range(2000)]
    calls += [("exact", [random_amount(rng)]) for _ in range(5000)]
    calls += [("minor", [random_amount(rng), rng.randrange(10)]) for _ in range(3000)]
    calls = [call for call in calls if not re.search("NaN|Infinity", json.dumps(call))]

    theirs = node("--input-type=module", "--eval", CALLS, stdin=json.dumps(calls))
    compared = [(call, outcome(*call), said) for call, said in zip(calls, theirs, strict=True)]
    assert [row for row in compared if row[1] != row[2]][:10] == []
    assert theirs.count("ConfigError") < len(calls) / 10


def random_counts(rng: random.Random) -> dict[str, int]:
    plain, read, written, long, output = (rng.randrange(10 ** rng.randrange(7)) for _ in range(5))
    return {
        "input_tokens": plain + read + written + long,
        "output_tokens": output,
        "cache_read_tokens": read,
        "cache_write_tokens": written + long,
        "cache_write_1h_tokens": long,
        "web_searches": rng.randrange(3),
    }


def test_the_bundled_prices_of_random_usage_agree() -> None:
    rng, prices = random.Random(24), Prices(None, None)
    # The two packages are released separately, so they do not have the same rates for every model.
    models = ["gpt-4o-mini", "gpt-5", "text-embedding-3-small", "claude-sonnet-4-5"]
    calls = [(model, random_counts(rng)) for model in models for _ in range(40)]
    ours = [money.text(prices.price_of(Demand(model, 0, 0, None), Usage(**counts)).amount) for model, counts in calls]
    assert node("--input-type=module", "--eval", COSTS, stdin=json.dumps(calls)) == ours


def test_the_meters_have_the_same_methods_and_options(surface: Any) -> None:
    exports = surface["exports"]
    options = {counterpart(name) for name in inspect.signature(runstate.llm.Meter).parameters} - {"name"}
    assert options | {"fetch"} == set(exports["MeterOptions"])
    for kind, name in [
        (runstate.llm.Meter, "call"),
        *((runstate.llm.MeteredCall, name) for name in public(dir(runstate.llm.MeteredCall))),
    ]:
        parameters = {counterpart(each) for each in inspect.signature(getattr(kind, name)).parameters} - {"self"}
        assert parameters <= set(exports[kind.__name__][counterpart(name)])


@pytest.fixture(scope="module")
def surface() -> Any:
    return node("test/types/surface.js", "dist/index.d.ts")


def counterpart(name: str) -> str:
    return RENAMED.get(name) or re.sub(r"_([a-z])", lambda match: match[1].upper(), name)


def public(names: Iterable[str]) -> list[str]:
    """Drop private names, and the second form of what Python has both blocking and async."""
    found = {name for name in names if name in RENAMED or not name.startswith(("_", "Blocking"))}
    return sorted(name for name in found if not (name.startswith("a") and name[1:] in found))


def python_classes() -> dict[str, type]:
    """Return the classes of the verbs and handles, including those that are reachable only as attributes."""
    modules = [
        module
        for name, module in sys.modules.items()
        if name.startswith(("runstate.handles.", "runstate.runs.events", "runstate.runs.status"))
    ]
    classes = {name: kind for module in modules for name, kind in vars(module).items() if name.endswith("API")}
    classes |= {name: getattr(runstate, name) for name in runstate.__all__}
    return {
        name: kind
        for name in public(classes)
        if isinstance(kind := classes[name], type) and not issubclass(kind, Exception) and name not in PYTHON_ONLY
    }


def test_every_python_export_method_and_option_has_a_counterpart(surface: Any) -> None:
    exports = surface["exports"]
    missing = {name for name in public(runstate.__all__) if counterpart(name) not in exports}
    missing |= {
        f"Options.{name}" for name in Options.__annotations__ if counterpart(name) not in exports["RunstateOptions"]
    }
    for class_name, kind in python_classes().items():
        members = exports.get(counterpart(class_name), {})
        for name in public([*inspect.get_annotations(kind), *(() if issubclass(kind, dict) else dir(kind))]):
            if counterpart(name) not in members:
                missing.add(f"{class_name}.{name}")
            elif inspect.isfunction(method := getattr(kind, name, None)):
                missing |= {
                    f"{class_name}.{name}({option.name})"
                    for option in inspect.signature(method).parameters.values()
                    if (option.kind is option.KEYWORD_ONLY or option.default is not option.empty)
                    and counterpart(option.name) not in members[counterpart(name)]
                }
    assert sorted(missing - PYTHON_ONLY) == [], "add these to the TypeScript SDK"
    assert sorted(PYTHON_ONLY - missing) == [], "remove these from PYTHON_ONLY"


def test_every_type_in_a_public_signature_is_exported(surface: Any) -> None:
    assert surface["unexported"] == []
