"""A worker reads the errors that the TypeScript SDK or an earlier release has recorded."""

import re

import pytest

from runstate import errors
from runstate._core.waits.deadlocks import DeadlockTimeoutError
from runstate.durable.history.exceptions import describe, rebuild
from tests.sdk.support.fixtures import cases


@pytest.mark.parametrize("case", cases("failures", "fromTypeScript"), ids=lambda case: case["name"])
def test_error_from_typescript_keeps_its_message_and_a_class_of_the_sdk(case):
    error = rebuild(case["recorded"])
    assert type(error) is getattr(errors, case["class"], Exception)
    assert str(error) == case["message"]
    for name, value in case["fields"].items():
        assert getattr(error, re.sub("([A-Z])", r"_\1", name).lower()) == value


def test_internal_error_keeps_its_class_after_its_module_has_moved():
    recorded = describe(DeadlockTimeoutError("it waits for itself"))
    recorded["classes"][0][0] = "runstate.elsewhere"
    assert type(rebuild(recorded)) is DeadlockTimeoutError
