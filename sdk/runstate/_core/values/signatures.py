"""Find the annotation of a function's result or of a handler's input, and the names that it can use."""

from __future__ import annotations

import ast
import builtins
import functools
import inspect
import re
import textwrap
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any

from runstate._core.identity.definitions import closure
from runstate._core.values.annotations import SIGNATURE_OPTIONS, Namespace, own_annotations
from runstate.errors import ConfigError

MISSING: Any = inspect.Signature.empty


class Site:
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


def function_name(function: Callable[..., Any]) -> str:
    """Return the name by which the user knows a function."""
    *_, inner = _layers(function)
    name = str(getattr(inner, "__qualname__", type(inner).__name__))
    return name.rpartition("<locals>.")[2].removesuffix(".__call__")


def result_annotation(function: Callable[..., Any]) -> Any:
    """Return the return annotation, or MISSING."""
    *_, inner = _layers(function)
    if isinstance(inner, type):
        return inner
    signature = read_signature(inner)
    return MISSING if signature is None else as_written(inner, "return", signature.return_annotation)


def input_annotation(handler: Callable[..., Any]) -> Any:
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


def read_signature(function: Callable[..., Any], follow_wrapped: bool = True) -> inspect.Signature | None:
    """Return a signature without failing on lazy annotations, or None if the callable has none."""
    try:
        return inspect.signature(function, follow_wrapped=follow_wrapped, **SIGNATURE_OPTIONS)
    except (TypeError, ValueError):
        return None


def _input_parameter(signature: inspect.Signature) -> inspect.Parameter | None:
    try:
        signature.bind(None)
    except TypeError:
        return None
    return next(iter(signature.parameters.values()))


def _arity_error(handler: Callable[..., Any], signature: inspect.Signature) -> ConfigError:
    bare = [each.replace(annotation=MISSING) for each in signature.parameters.values()]
    return ConfigError(
        f"queue: the handler {function_name(handler)}{inspect.Signature(bare)} cannot be called with exactly one "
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
