"""A step is an object with exactly one field, whose name is the kind of the step."""

from collections.abc import Sequence
from typing import Any

from runstate_statemachine.schema.errors import VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.types import Request

STEPS_MAX = 16


def unwrap(steps: Sequence[Request]) -> list[tuple[str, Any]]:
    """Return the kind and the arguments of each step. Raises VALIDATION_FAILED."""
    found = []
    for index, step in enumerate(steps):
        given = [(kind, value) for kind in step.__struct_fields__ if (value := getattr(step, kind)) is not None]
        if len(given) != 1:
            kinds = ", ".join(step.__struct_encode_fields__)
            raise ApiError(VALIDATION_FAILED, f"steps[{index}]: must have exactly one of {kinds}")
        found += given
    return found
