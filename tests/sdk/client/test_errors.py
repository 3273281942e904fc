"""The exception hierarchy: server error codes, compatibility with released clients, and pickling."""

import builtins
import pickle  # noqa: TID251  users hand errors to other processes

import pytest

import runstate
from runstate import errors
from runstate.codes import CODES, map_error
from runstate_statemachine.schema.errors import ERRORS, Retry
from tests.sdk.support.fixtures import cases
from tests.sdk.support.released import answers


def test_every_code_of_the_server_has_its_class_and_status() -> None:
    assert {code: row.status for code, row in CODES.items()} == {code: row.status for code, row in ERRORS.items()}
    assert all(row.kind is not errors.RunstateError for row in CODES.values())


def test_retryable_codes_match_the_server() -> None:
    later = {code for code, row in ERRORS.items() if row.retry is Retry.LATER}
    assert later - {"OPERATIONS_EXHAUSTED"} == errors.RETRYABLE_CODES


@pytest.mark.slow
@pytest.mark.parametrize("version", ["0.2.0", "0.3.0"])
def test_errors_subclass_those_of_released_clients(version: str) -> None:
    calls = [("builtins", "eval", [f"type(__import__('runstate').map_error({code!r}, {row.status}, 'm')).__name__"])
             for code, row in CODES.items()]  # fmt: skip
    for (code, row), (how, name) in zip(CODES.items(), answers(version, calls), strict=True):
        assert how == "is"
        assert issubclass(row.kind, getattr(runstate, name)), (code, name)


@pytest.mark.slow
@pytest.mark.parametrize("version", ["0.2.0", "0.3.0"])
def test_released_error_names_are_still_exported(version: str) -> None:
    expression = (
        "[n for n, v in vars(__import__('runstate')).items() if isinstance(v, type) and issubclass(v, Exception)]"
    )
    ((how, names),) = answers(version, [("builtins", "eval", [expression])])
    assert how == "is"
    assert [name for name in names if not hasattr(runstate, name)] == []
    assert {"RunstateError"} < set(names)


def test_the_fixtures_have_every_code_with_its_status_class_and_retryable_flag() -> None:
    mapped = [map_error(code, 0, "failed") for code in CODES]
    assert [[error.code, error.status, type(error).__name__, error.retryable] for error in mapped] == cases(
        "errors", "codes"
    )


def test_the_fixtures_have_every_class_with_its_base_and_default_code() -> None:
    rows = cases("errors", "classes")
    exported = {kind.__name__ for name in errors.__all__ if isinstance(kind := getattr(errors, name), type)}
    assert {name for name, _, _ in rows} == exported - {"RunstateError"}
    for name, base, code in rows:
        kind = getattr(errors, name)
        assert getattr(errors, base) in kind.__bases__, name
        assert (kind("failed", 1) if kind is errors.OnceFailedError else kind("failed")).code == code


@pytest.mark.parametrize(("code", "message", "name"), cases("errors", "messages"))
def test_large_results_and_unknown_codes_get_their_class(code: str, message: str, name: str) -> None:
    assert type(map_error(code, 400, message)) is getattr(errors, name)


def test_constructor_accepts_both_released_signatures() -> None:
    old = errors.ConflictError("CLAIM_HELD", 409, "held", "req_1", 1500)
    new = errors.ConflictError("held", code="CLAIM_HELD", status=409, request_id="req_1", retry_after=1.5)
    named = errors.ConflictError(code="CLAIM_HELD", status=409, message="held", request_id="req_1", retry_after_ms=1500)
    for error in (old, new, named):
        assert (str(error), error.code, error.status, error.request_id) == ("held", "CLAIM_HELD", 409, "req_1")
        assert (error.retry_after, error.retry_after_ms, error.retryable) == (1.5, 1500, True)
    assert errors.ConfigError("no key").code == "CONFIG_ERROR"
    assert str(errors.StoppedError()).startswith("The run has ended")
    with pytest.raises(TypeError, match="colour"):
        errors.RunstateError("x", colour="red")  # type: ignore[call-overload]


def test_timeout_error_subclasses_the_builtin() -> None:
    assert issubclass(runstate.TimeoutError, builtins.TimeoutError)
    assert runstate.WaitTimeoutError is runstate.TimeoutError


@pytest.mark.parametrize(
    "error",
    [
        errors.OnceFailedError("three times", 3),
        errors.TaskFailedError("no", job_id="tsk_1"),
        map_error("CLAIM_HELD", 409, "held", "req_1", 2.0, details={"holder": "a"}),
    ],
)
def test_errors_can_be_pickled(error: runstate.RunstateError) -> None:
    copy = pickle.loads(pickle.dumps(error))
    assert type(copy) is type(error)
    assert copy.__dict__ == error.__dict__
    assert str(copy) == str(error)


def test_every_error_is_documented() -> None:
    for name in errors.__all__:
        if isinstance(kind := getattr(errors, name), type):
            assert kind.__doc__, name
            assert name in (errors.__doc__ or ""), name
