"""Convert a function's results or a handler's inputs to JSON, and restore them from its annotations.

    value ── encoding ──> JSON ── shapes ──> value
                                     ^
    function ──────────────── annotations

`encode` also restores the value and compares the two, so a value that would come back changed is never stored. A
step's result is private to its history, so `tags` record the differences instead.
"""

from __future__ import annotations

import ast
import builtins
import dataclasses
import functools
import inspect
import json
import logging
import re
import sys
import textwrap
import threading
import warnings
from collections.abc import Callable, Iterator
from contextlib import nullcontext, suppress
from types import FrameType
from typing import Any, Literal

from runstate._core.identity.definitions import closure
from runstate._core.runtime import native
from runstate._core.runtime.reporting import report
from runstate._core.values import models, shapes, tags
from runstate._core.values.annotations import SIGNATURE_OPTIONS, Namespace, compile_annotation, own_annotations
from runstate._core.values.encoding import COLLECTIONS, LOADER, Comparison, Encoder, is_identical, serialize
from runstate._core.values.models import is_model
from runstate._core.values.shapes import ANY, Mismatch, Shape, resolve
from runstate.errors import ConfigError, ValidationError

_TOO_DEEP = "it contains itself or is nested too deeply. Remove the cycle or flatten it"
_TAGS = "python"  # this SDK's entry in the `types` of a record
_warning_lock = threading.Lock()

MISSING: Any = inspect.Signature.empty

_REPORTS = 1000  # producers choose the names of fields, so the memory for them needs a limit
_report_lock = native.Lock()
_reported: set[tuple[str, str]] = set()


class Codec:
    """Converts the results or the inputs of one function. It is thread-safe and can be pickled."""

    def __init__(
        self,
        role: Literal["result", "input"],
        function: Callable[..., Any] | None,
        annotation: Any,
        noun: str = "",
        *,
        is_step: bool = False,
    ) -> None:
        """`noun` replaces the role in messages about values that belong to no function."""
        self._role = role
        self._is_step = is_step
        self._has_function = function is not None
        self._may_omit_unset = not noun  # nothing restores a message
        self._subject = f"the {noun or role}" if function is None else f"the {role} of {_function_name(function)}()"
        self._annotation = _describe(annotation)
        self._shape: Shape = ANY
        self._pending = None if function is None or annotation is MISSING else (annotation, _Site(function, annotation))
        self._warned = function is None
        self._annotation_is_wrong = False
        self._left_behind: str | None = None  # a class of the annotation that could not be pickled

    def check(self) -> None:
        """Resolve the annotation, once. Raises ConfigError if it names a class that can never be restored."""
        if (pending := self._pending) is None:
            return
        annotation, site = pending
        try:
            shape = compile_annotation(annotation, site.namespace())
        except Mismatch as problem:
            raise ConfigError(
                f"cannot restore {self._subject} as {self._annotation}: {problem}."
            ) from problem.__cause__
        except RecursionError:  # a generic type that expands without end
            shape = ANY
        self._shape, self._pending = shape if shape.restores else ANY, None

    def encode(self, value: Any) -> Any:
        """Return a value as JSON data that shares no mutable part with it. For a step, that may be `Tagged`.

        Raises:
            ConfigError: The value has no JSON form, or would not be restored from it.
        """
        return self.forms(value)[0]

    def forms(self, value: Any, *, accepts_losses: bool = False) -> tuple[Any, Any]:
        """Return the result of `encode`, and the JSON data with all unset fields, from which a job's key is computed.

        `accepts_losses` turns the refusal of a loss that `Comparison` only notes into a warning.
        """
        self.check()
        try:
            try:
                data = json.loads(self._serialize(value))
            except (TypeError, ValueError, RecursionError):
                data = MISSING
            if data is MISSING:
                return self._encode_typed(value, accepts_losses)
            return self._check_json(value, data, accepts_losses), data
        except Mismatch as problem:
            raise self._refusal(problem) from problem.__cause__
        except RecursionError:
            raise self._refusal(f"it is not JSON-serializable, because {_TOO_DEEP}") from None

    def decode(self, data: Any, *, strict: bool = False) -> Any:
        """Return the value that JSON data stands for.

        Raises:
            ValidationError: The data does not fit the annotation. With `strict`, that includes an unknown field.
        """
        self.check()
        if self._left_behind is not None:
            self._warn(
                f"{self._subject} is returned as JSON, because the class {self._left_behind} cannot be pickled. "
                "Define it at the top level of a module."
            )
        data, types = tags.split(data)
        try:
            value = LOADER.load(self._shape, data, "$")
            dropped = _find_dropped(value, data, self._shape)
            value = tags.apply((types or {}).get(_TAGS), value)
        except (Mismatch, RecursionError) as problem:
            if self._annotation_is_wrong:
                return data
            raise ValidationError(
                f"failed to restore {self._subject} as {self._annotation}: {problem}. "
                "Correct the annotation or the code that produced the value."
            ) from problem.__cause__
        if dropped:
            if strict:
                kind, key = min(dropped)
                raise ValidationError(
                    f"failed to restore {self._subject} as {self._annotation}: {kind} lacks the field {key!r:.80}. "
                    'Deploy the code that reads it, or use a pydantic model with extra="ignore" to drop it.'
                )
            _report_dropped(dropped)
        return value

    def _serialize(self, data: Any) -> bytes:
        """The cluster rejects lone surrogates, except in a history's bodies."""
        return serialize(data, allows_lone_surrogates=self._is_step)

    def _encode_typed(self, value: Any, accepts_losses: bool) -> tuple[Any, Any]:
        # A worker may restore an input from an annotation that the producer does not know.
        lossless = (self._shape is not ANY or self._role == "input") and not self._is_step
        encoder = Encoder(lossless, allows_lone_surrogates=self._is_step, is_tagged=self._is_step)
        whole = encoder.encode(value, "$")
        try:
            self._serialize(whole)
        except ValueError as error:  # an integer with too many digits
            raise Mismatch(f"it is not JSON-serializable ({error})") from None
        comparison = Comparison()
        # A receiver without an annotation cannot fill in defaults, and a step has tags for its unset fields.
        omits_unset = self._shape is not ANY if self._has_function else self._may_omit_unset
        if encoder.has_unset and omits_unset and not self._is_step:
            data = self._without_unset(value, whole, comparison)
        else:
            data = self._compare_typed(value, whole, encoder, comparison)
        self._report_loss(comparison, accepts_losses)
        self._report_untyped(comparison.untyped if self._is_step or self._shape is not ANY else encoder.typed)
        return data, whole

    def _without_unset(self, value: Any, whole: Any, comparison: Comparison) -> Any:
        """Return the JSON data from which unset fields come back unset, or `whole` if the receiver needs them."""
        encoder = Encoder(lossless=True, allows_lone_surrogates=False, omits_unset=True)
        try:
            data = self._compare_typed(value, encoder.encode(value, "$"), encoder, comparison)
        except Mismatch as problem:
            self._compare_typed(value, whole, Encoder(lossless=True), comparison)
            comparison.lost = f"its unset fields would arrive as set, so set them. Without them, {problem}"
            return whole
        return whole if comparison.untyped is not None and is_model(comparison.untyped[1]) else data

    def _compare_typed(self, value: Any, data: Any, encoder: Encoder, comparison: Comparison) -> Any:
        """Like `_compare`, for the data that an encoder has written."""
        if not self._has_function:
            return data
        is_checked = encoder.identical is value and resolve(self._shape).kind is type(value)
        if is_checked and not (self._is_step and encoder.has_unset):
            return data
        return self._compare(value, data, self._restore(data), comparison, has_unset=encoder.has_unset)

    def _check_json(self, value: Any, data: Any, accepts_losses: bool) -> Any:
        """Check a value that is already JSON. A program that returns one against its annotation keeps working."""
        if not self._has_function or (self._shape is ANY and not self._is_step and value == data):
            return data
        try:
            restored = self._restore(data)
        except Mismatch as problem:
            if self._role == "input":
                raise
            self._annotation_is_wrong = True
            self._warn(f"{self._subject} is stored as JSON, but other processes will fail to restore it: {problem}.")
            return data
        comparison = Comparison()
        try:
            data = self._compare(value, data, restored, comparison)
        except Mismatch as problem:
            self._warn(f"{self._subject} changes on its way through JSON: {problem}.")
        except RecursionError:  # `json` accepts deeper values than a comparison
            pass
        self._report_loss(comparison, accepts_losses)
        return data

    def _restore(self, data: Any) -> Any:
        if self._shape is ANY:
            return data
        try:
            # A constructor may modify the lists and dicts that it receives.
            return LOADER.load(self._shape, json.loads(self._serialize(data)), "$")
        except Mismatch as problem:
            remedy = f"Correct the value or the annotation {self._annotation}"
            raise Mismatch(f"{problem}. {remedy}") from problem.__cause__

    def _compare(self, value: Any, data: Any, restored: Any, comparison: Comparison, has_unset: bool = False) -> Any:
        """Compare a value with the one that `data` stands for, and return `data` with any tags. Raises Mismatch."""
        is_same = is_identical(value, restored)
        if self._is_step and (has_unset or not is_same) and (node := tags.describe(value, restored)):
            restored = tags.apply(node, restored)
            data = tags.Tagged(data, {_TAGS: node})
        if not is_same:
            with suppress(Mismatch) if self._shape is ANY else nullcontext():  # nothing has promised a type
                comparison.check(value, restored, self._shape, "$")
        return data

    def _report_loss(self, comparison: Comparison, accepts_losses: bool) -> None:
        """Refuse an input, which has had no effect yet. Discard a result only if a lookup in it would go wrong."""
        if loss := comparison.changed or comparison.lost:
            if not accepts_losses and (comparison.changed or self._role == "input"):
                raise Mismatch(loss)
            self._warn(f"{self._subject} changes on its way through JSON: {loss}.")

    def _report_untyped(self, untyped: tuple[str, type] | None) -> None:
        if untyped is not None:
            path, kind = untyped
            receivers = "Callers get" if self._role == "result" else "The handler gets"
            self._warn(
                f"{self._subject} has a value of type {kind.__name__} at {path}, which no annotation names. "
                f"{receivers} its JSON form until you annotate it with {kind.__name__}."
            )

    def _warn(self, message: str) -> None:
        with _warning_lock:
            warned, self._warned = self._warned, True
        if not warned:
            try:
                warnings.warn(message, stacklevel=1)  # the caller's frames may be in another thread
            except UserWarning:  # a filter turned it into an error, which must not discard finished work
                if self._role == "input":
                    raise
                logging.getLogger("runstate").warning(message)

    def _refusal(self, problem: object) -> ConfigError:
        return ConfigError(f"failed to {'store' if self._role == 'result' else 'send'} {self._subject}: {problem}.")

    def __getstate__(self) -> dict[str, Any]:
        self.check()
        kinds = (
            kind for shape in self._shape.walk() for kind in (shape.kind, *map(type, getattr(shape, "values", ())))
        )
        local = next((kind for kind in kinds if not _is_importable(kind)), None)
        if local is None:
            return vars(self)
        return {**vars(self), "_shape": ANY, "_warned": False, "_left_behind": local.__name__}


def result_codec(function: Callable[..., Any], *, is_step: bool = False) -> Codec:
    """Return the codec for a function's results."""
    return Codec("result", function, _result_annotation(function), is_step=is_step)


def input_codec(handler: Callable[..., Any]) -> Codec:
    """Return the codec for a handler's inputs. Raises ConfigError unless it can be called with one argument."""
    return Codec("input", handler, _input_annotation(handler))


def _is_importable(kind: type) -> bool:
    found: Any = sys.modules.get(kind.__module__)
    for name in kind.__qualname__.split("."):
        found = getattr(found, name, None)
    return found is kind or kind is type(None)


def _describe(annotation: Any) -> str:
    is_class = isinstance(annotation, type) and not hasattr(annotation, "__origin__")
    return annotation.__name__ if is_class else str(annotation).replace("typing.", "")


PLAIN = Codec("input", None, MISSING)
"""For a queue without a handler: encodes typed values, restores nothing and never warns."""

EVENT_DATA = Codec("input", None, MISSING, "data of the event")
MESSAGE_DATA = Codec("input", None, MISSING, "data of the message")
QUESTION_DATA = Codec("input", None, MISSING, "question")


# ---------------------------------------------------------------------- the annotations of a function


def _function_name(function: Callable[..., Any]) -> str:
    """Return the name by which the user knows a function."""
    *_, inner = _layers(function)
    name = str(getattr(inner, "__qualname__", type(inner).__name__))
    return name.rpartition("<locals>.")[2].removesuffix(".__call__")


def _result_annotation(function: Callable[..., Any]) -> Any:
    """Return the return annotation, or MISSING."""
    *_, inner = _layers(function)
    if isinstance(inner, type):
        return inner
    signature = read_signature(inner)
    return MISSING if signature is None else as_written(inner, "return", signature.return_annotation)


def _input_annotation(handler: Callable[..., Any]) -> Any:
    """Return the annotation of the parameter that receives a job's input, or MISSING.

    Raises:
        ConfigError: The handler cannot be called with exactly one positional argument.
    """
    outer, inner = read_signature(handler, follow_wrapped=False), read_signature(handler)
    if inner is None:
        return MISSING
    if outer is not None and _input_parameter(outer) is None:
        raise _arity_error(handler, outer)
    if (parameter := _input_parameter(inner)) is None:  # a decorator may supply the other arguments
        if all(_forwards(layer) for layer in _layers(handler) if hasattr(layer, "__wrapped__")):
            raise _arity_error(handler, inner)
        own = None if outer is None else _input_parameter(outer)
        parameter = own and inner.parameters.get(own.name)
    return MISSING if parameter is None else as_written(handler, parameter.name, parameter.annotation)


def as_written(function: Callable[..., Any], name: str, annotation: Any) -> Any:
    """Return an annotation from `read_signature`, or its text if it is lazy and cannot be evaluated."""
    *_, inner = _layers(function)
    return own_annotations(inner).get(name, annotation) if "ForwardRef(" in repr(annotation) else annotation


def read_signature(function: Callable[..., Any], follow_wrapped: bool = True) -> inspect.Signature | None:
    """Return a signature without failing on lazy annotations, or None if the callable has none."""
    try:
        return inspect.signature(function, follow_wrapped=follow_wrapped, **SIGNATURE_OPTIONS)
    except (TypeError, ValueError):
        return None


class _Site:
    """The place where a function was defined.

    String annotations can name classes that are local to an enclosing function, and that it defines later. The site
    therefore keeps the frames of those functions, and its owner drops it after the first use.
    """

    def __init__(self, function: Callable[..., Any], annotation: Any) -> None:
        *_, self._function = _layers(function)
        self._frames: list[FrameType] = []
        enclosing = getattr(self._function, "__qualname__", "").split(".")[:-1]
        if not enclosing or annotation is MISSING or _is_builtin(annotation):
            return
        frame = inspect.currentframe()
        while frame is not None:
            if frame.f_code.co_name in enclosing and frame.f_globals is getattr(self._function, "__globals__", None):
                self._frames.append(frame)
            frame = frame.f_back

    def namespace(self) -> Namespace:
        """Return the names as they are now."""
        function, local = self._function, {}
        module = getattr(function, "__globals__", {})
        owner = module.get(getattr(function, "__qualname__", "").rpartition(".")[0])
        if isinstance(owner, type):
            local.update({name: each for name, each in vars(owner).items() if isinstance(each, type)})
        for frame in reversed(self._frames):
            # A method such as `list` or `date` must not hide the type of that name.
            local.update({name: each for name, each in frame.f_locals.items() if not inspect.isfunction(each)})
        return Namespace(module, local | closure(function) if inspect.isfunction(function) else local)


def _layers(function: Any) -> Iterator[Any]:
    """Yield a callable and each one that it wraps, down to the function that has the annotations."""
    for _ in range(100):  # a mock has every attribute
        yield function
        if inspect.ismethod(function):
            function = function.__func__
        elif isinstance(function, functools.partial):
            function = function.func
        elif hasattr(function, "__wrapped__"):
            function = function.__wrapped__
        elif not isinstance(function, type) and inspect.isfunction(
            call := inspect.getattr_static(function, "__call__", 0)
        ):
            function = call
        else:
            return


def _input_parameter(signature: inspect.Signature) -> inspect.Parameter | None:
    try:
        signature.bind(None)
    except TypeError:
        return None
    return next(iter(signature.parameters.values()))


def _arity_error(handler: Callable[..., Any], signature: inspect.Signature) -> ConfigError:
    bare = [each.replace(annotation=MISSING) for each in signature.parameters.values()]
    return ConfigError(
        f"queue: the handler {_function_name(handler)}{inspect.Signature(bare)} cannot be called with exactly one "
        "positional argument, the job's input. Take one parameter, such as a dataclass or a dict that holds several "
        "values, and give any others a default."
    )


def _forwards(wrapper: Any) -> bool:
    """Return whether a decorator's wrapper is known to pass on its arguments unchanged."""
    if not inspect.isfunction(wrapper) or wrapper.__globals__.get("__name__", "").startswith("runstate."):
        return inspect.ismethod(wrapper) or inspect.isfunction(wrapper) or hasattr(wrapper, "cache_info")
    try:
        definition = ast.parse(textwrap.dedent(inspect.getsource(wrapper.__code__))).body[0]
    except (OSError, SyntaxError):
        return False
    if not isinstance(definition, (ast.FunctionDef, ast.AsyncFunctionDef)):
        return False
    nodes = list(ast.walk(definition))
    names = {node.arg for node in ast.walk(definition.args) if isinstance(node, ast.arg)}
    calls = [node for node in nodes if isinstance(node, ast.Call)]
    passed = [[ast.unparse(each) for each in (*call.args, *call.keywords)] for call in calls]
    forwarding = passed.count(ast.unparse(definition.args).split(", "))
    uses = sum(isinstance(node, ast.Name) and node.id in names for node in nodes)
    return forwarding > 0 and uses == forwarding * len(names)


def _is_builtin(annotation: Any) -> bool:
    """Return whether an annotation names only built-in types, such as `list[str]`."""
    text = annotation.__name__ if type(annotation) is type else str(annotation)
    return all(hasattr(builtins, name) or name in ("typing", "Any") for name in re.findall(r"\w+", text))


# ---------------------------------------------------------------------- dropped fields


def _find_dropped(value: Any, data: Any, shape: Shape) -> set[tuple[str, str]]:
    """Return the type and the field of each part of `data` that was ignored when `value` was restored from it.

    That happens when an old worker receives the input of a new producer.
    """
    if value is data or _is_own_form(value, data):
        return set()
    if found := set(_dropped(value, data, shape)):
        with suppress(Mismatch, RecursionError):  # a class may write keys that it never reads
            found -= set(_dropped(value, Encoder(lossless=False).encode(value, "$"), shape))
    return found


def _report_dropped(found: set[tuple[str, str]]) -> None:
    """Warn once per type and field."""
    with _report_lock:
        new = sorted(found - _reported)[: _REPORTS - len(_reported)]
        _reported.update(new)
    for kind, key in new:
        report(f"dropped the stored field {key!r:.80}, which {kind} lacks; deploy the code that reads a field first")


def _is_own_form(value: Any, data: Any) -> bool:
    """Return whether pydantic would write a model, or a list of models, as `data`. That is faster than a search."""
    if type(value) is list and type(data) is list and len(value) == len(data):
        return all(map(_is_own_form, value, data))
    try:
        return is_model(type(value)) and models.dump_model(value, by_alias=True, exclude_unset=True) == data
    except Exception:  # a serializer can raise anything
        return False


def _dropped(value: Any, data: Any, shape: Shape, ignores: bool = False) -> Iterator[tuple[str, str]]:
    """`ignores` is the setting of the enclosing model, which pydantic applies to its dataclasses and typed dicts."""
    if value is data or not isinstance(data, (dict, list)):
        return
    kind, shape = type(value), shapes.select(shape, value)
    typed_dict = getattr(shape, "typed_dict", "") if kind is dict else ""  # pydantic drops keys from these too
    ignores = models.ignores_unknown_keys(kind) or (ignores and not is_model(kind))
    if getattr(kind, "__pydantic_root_model__", False):
        yield from _dropped(value.root, data, shape.part("root"))
    elif isinstance(data, dict) and (typed_dict or is_model(kind) or dataclasses.is_dataclass(kind)):
        values, names = value if typed_dict else models.field_values(value), models.names_by_key(kind)
        for key, item in data.items():
            if (name := str(names.get(key, key))) in values:
                yield from _dropped(values[name], item, shape.part(name), ignores)
            elif key not in names and not ignores and not models.reads_any_key(kind):
                yield typed_dict or f"{kind.__module__}.{kind.__qualname__}", key
    elif isinstance(value, dict if isinstance(data, dict) else COLLECTIONS) and len(value) == len(data):
        items = (each.values() if isinstance(each, dict) else each for each in (value, data))
        for index, (item, stored) in enumerate(zip(*items, strict=True)):
            yield from _dropped(item, stored, shape.part(index), ignores)
