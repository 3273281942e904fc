"""Leave out the fields that have their defaults, so that a value is still recognized after its class has gained one."""

from __future__ import annotations

import dataclasses
from typing import Any

from runstate._core.identity.keys import DICTS
from runstate._core.values.models import is_model


def without_defaults(value: Any) -> Any:
    """Return a value with a dictionary of the other fields in place of each dataclass and pydantic model in it."""
    if value is None or isinstance(value, (str, int, float)):
        return value
    if isinstance(value, DICTS):
        return {key: without_defaults(each) for key, each in value.items()}
    if isinstance(value, (list, tuple)):
        return [without_defaults(each) for each in value]
    if dataclasses.is_dataclass(value):
        fields = {field: getattr(value, field.name) for field in dataclasses.fields(value)}
        return {field.name: without_defaults(each) for field, each in fields.items() if not is_default(each, field)}
    if is_model(type(value)):
        try:
            return value.model_dump(exclude_defaults=True)
        except TypeError:  # pydantic cannot put the dicts of models into a set
            return value
    return value


def is_default(value: object, field: Any) -> bool:
    """Return whether a value is the default of a field of a dataclass or a model."""
    if type(value) is field.default_factory:  # such as `list`; calling a factory could have an effect
        return not without_defaults(value)
    return type(value) is type(field.default) and value == field.default
