"""Convert pydantic 2 models and pydantic dataclasses. pydantic is imported only after one of them has been seen."""

from __future__ import annotations

import dataclasses
import enum
import functools
import inspect
import json
import sys
from collections.abc import Mapping
from typing import Any

from runstate._core.identity.keys import DICTS

_ERRORS_SHOWN = 3


def is_model(kind: type) -> bool:
    """Return whether pydantic validates and serializes this class."""
    if (kind.__module__, kind.__name__) == ("pydantic.main", "BaseModel"):
        return False
    return hasattr(kind, "__pydantic_validator__") or hasattr(kind, "__pydantic_complete__")


def is_record(value: Any) -> bool:
    """Return whether a value is an instance of a model or a dataclass."""
    return is_model(type(value)) or (hasattr(type(value), "__dataclass_fields__") and not isinstance(value, enum.Enum))


def has_own_constructor(kind: type) -> bool:
    """Return whether a model replaces `model_construct`, as those of OpenAI and Anthropic do to accept any reply."""
    return any("model_construct" in vars(base) for base in kind.__mro__ if base.__module__ != "pydantic.main")


def is_secret(kind: object) -> bool:
    """Return whether a class is one that pydantic masks in JSON, such as SecretStr."""
    return isinstance(kind, type) and hasattr(kind, "get_secret_value")


def model_fields(kind: Any) -> Mapping[str, Any]:
    """Return pydantic's description of each field, by attribute name."""
    fields: Mapping[str, Any] = getattr(kind, "__pydantic_fields__", None) or getattr(kind, "model_fields", {})
    return fields


def field_values(value: Any) -> dict[str, Any]:
    """Return the fields of a model or a dataclass. An extra field may have the name of a method, such as `copy`."""
    kind = type(value)
    if dataclasses.is_dataclass(kind):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(kind)}
    if not is_model(kind):
        return {}
    attributes = vars(value)
    return {name: attributes.get(name) for name in model_fields(kind)} | (value.model_extra or {})


def unset_fields(value: Any) -> list[str]:
    """Return the fields of a model that `exclude_unset=True` leaves out."""
    given = getattr(value, "__pydantic_fields_set__", None)
    return [] if given is None else [name for name in model_fields(type(value)) if name not in given]


def hidden_state(value: Any) -> dict[str, Any]:
    """Return the private attributes of a record, and its other attributes that are neither fields nor caches."""
    kind = type(value)
    if has_own_constructor(kind):  # the client notes the ID of its request
        return {}
    fields = field_values(value)
    attributes = getattr(value, "__dict__", {})
    others = {name: each for name, each in attributes.items() if name not in fields and not hasattr(kind, name)}
    return others | (getattr(value, "__pydantic_private__", None) or {})


def names_by_key(kind: type) -> dict[str, str]:
    """Return the field that each alias of a model stands for, or "" for a key that is known but is no whole field."""
    names = {}
    for name, computed in getattr(kind, "__pydantic_computed_fields__", {}).items():
        names[name] = names[computed.alias] = ""
    for name, field in model_fields(kind).items() if is_model(kind) else ():
        alias = field.validation_alias or field.alias
        for choice in getattr(alias, "choices", [alias]):
            key, *inside = getattr(choice, "path", [choice])
            names[key] = "" if inside else name
    return names


def reads_any_key(kind: Any) -> bool:
    """Return whether a model keeps unknown keys, or has code that sees them."""
    validators = kind.__pydantic_decorators__.model_validators.values() if is_model(kind) else ()
    keeps = getattr(kind, "__pydantic_config__", {}).get("extra") == "allow"
    return keeps or getattr(kind, "__pydantic_custom_init__", False) or any(v.info.mode != "after" for v in validators)


def ignores_unknown_keys(kind: Any) -> bool:
    """Return whether a class says `extra="ignore"` itself. That is also pydantic's default, which does not count."""
    config = getattr(kind, "model_config" if hasattr(kind, "model_fields") else "__pydantic_config__", {})
    return bool(config.get("extra") == "ignore")


def generic_origin(kind: type) -> type:
    """Return `Box` for the model class `Box[int]`, and any other class unchanged."""
    return getattr(kind, "__pydantic_generic_metadata__", {}).get("origin") or kind


def complete(kind: Any, names: Mapping[str, Any]) -> None:
    """Resolve a model's forward references. Raises NameError if one is undefined."""
    if not getattr(kind, "__pydantic_complete__", True) and hasattr(kind, "model_rebuild"):
        kind.model_rebuild(_types_namespace=dict(names))


def lost_field(kind: Any) -> str | None:
    """Describe a required field that the JSON form of every instance lacks, or return None."""
    hooks = kind.__pydantic_decorators__
    if hooks.model_serializers or hooks.model_validators or hooks.field_serializers:
        return None  # these may supply the field
    for name, field in model_fields(kind).items():
        if field.is_required() and field.exclude:
            return f"{kind.__name__}.{name} is required but excluded from JSON. Remove exclude=True or add a default"
        custom = field.metadata or getattr(kind, "model_config", {}).get("json_encoders")
        if field.is_required() and is_secret(field.annotation) and not custom:
            return f"{kind.__name__}.{name} is a secret, which JSON masks. Pass the secret's name instead"
    return None


def dump_model(value: Any, by_alias: bool, mode: str = "json", exclude_unset: bool = False) -> Any:
    """Return a model's JSON form, or with another `mode` the values of its fields. Both lack computed fields."""
    kind: Any = type(value)
    return _adapter(kind).dump_python(
        value, mode=mode, by_alias=by_alias, exclude_unset=exclude_unset, round_trip=True, warnings=False
    )


def load_model(kind: Any, data: Any) -> Any:
    """Validate JSON data, in which fields have their aliases or their names. Raises ValueError with a short cause."""
    try:
        return _adapter(kind).validate_json(json.dumps(data), **_name_options())
    except sys.modules["pydantic_core"].ValidationError as error:
        causes = [f"{'.'.join(map(str, each['loc'])) or 'value'}: {each['msg']}" for each in error.errors()]
        more = f"; and {len(causes) - _ERRORS_SHOWN} more" if len(causes) > _ERRORS_SHOWN else ""
        raise ValueError("; ".join(causes[:_ERRORS_SHOWN]) + more) from error


def build_model(kind: Any, fields: Mapping[str, Any]) -> Any:
    """Like `load_model`, for fields of which some are already restored."""
    return _adapter(kind).validate_python(fields, **_name_options())


@functools.lru_cache(maxsize=1024)
def _adapter(kind: type) -> Any:
    from pydantic import TypeAdapter

    return TypeAdapter(kind)


@functools.cache
def _name_options() -> dict[str, bool]:
    from pydantic import TypeAdapter

    supported = "by_name" in inspect.signature(TypeAdapter.validate_json).parameters  # from pydantic 2.11
    return {"by_alias": True, "by_name": True} if supported else {}


# ---------------------------------------------------------------------- defaults


def without_defaults(value: Any) -> Any:
    """Return a value with a dictionary of the other fields in place of each dataclass and pydantic model in it.

    Fields that have their defaults are left out, so that a value is still recognized after its class has gained one.
    """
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
