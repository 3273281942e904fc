"""Predict whether a plain `def` is an async function in disguise, before calling it.

The wrapper must choose before the call: block until the verb is ready, or return at once and wait when the result is
used. A wrong choice of the second kind would hand a coroutine to code that expects a value, so it needs evidence.
`__wrapped__` is not evidence, because a wrapper of an `async def` may run the coroutine itself.

Bytecode that this module does not recognize only means that there is no evidence.
"""

from __future__ import annotations

import asyncio
import dis
import enum
import functools
import inspect
import re
from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from types import CodeType, FrameType, FunctionType, MemberDescriptorType, MethodType
from typing import Any

from runstate._operations.lease_guard import is_async
from runstate.verbs.calls.results import PLAIN_TYPES, has_any, has_only_protocols, is_unfinished

_DEPTH = 8  # functions followed from a wrapper to an `async def`
_SHAPES = 256  # kinds of arguments remembered for one function
_CALLS = {"CALL", "CALL_KW", "CALL_METHOD", "CALL_FUNCTION", "CALL_FUNCTION_KW", "CALL_FUNCTION_EX"}
_NAMES = {"LOAD_GLOBAL", "LOAD_DEREF", "LOAD_FAST", "LOAD_FAST_BORROW"}
_ATTRIBUTES = {"LOAD_ATTR", "LOAD_METHOD"}
_PADDING = {"PUSH_NULL", "PRECALL", "KW_NAMES", "EXTENDED_ARG"}
_ANNOTATION = re.compile(r"([\w.]+\.)?(Awaitable|Coroutine)(\[.*\])?")

FORWARDING: set[CodeType] = set()  # the code of SDK wrappers, whose result is of the same kind as that of `__wrapped__`


class Returns(enum.IntEnum):
    """What a call returns. If a function returns several kinds, the first in this order is the safest to expect."""

    VALUE = enum.auto()
    ASYNC_OBJECT = enum.auto()  # for `async with`, `async for` or `await`, but neither of the next two
    FUTURE = enum.auto()
    COROUTINE = enum.auto()


class Predictor:
    """Predicts the results of one function from the call site, from its earlier results and from its code."""

    def __init__(self, function: Callable[..., Any], *, learns: bool) -> None:
        """`learns` is whether earlier results count as evidence.

        They are the weakest evidence, so they are only for a verb that holds something until the result is finished.
        If such a verb blocks an event loop, it may be waiting for a call that needs the same loop.
        """
        self._function = function
        self._learns = learns
        self._seen: dict[Hashable, Returns] = {}

    def predict(self, args: tuple[Any, ...], kwargs: dict[str, Any], in_loop: bool) -> Returns:
        """Return the kind of result to expect, which is VALUE unless there is evidence for another."""
        seen = self._seen.get(_shape(args, kwargs)) if in_loop and self._seen else None
        return seen or (Returns.COROUTINE if _returns_coroutine(self._function, args, _DEPTH) else Returns.VALUE)

    def observe(self, args: tuple[Any, ...], kwargs: dict[str, Any], in_loop: bool, value: Any) -> None:
        """Remember the kind of a result. Arguments that have ever led to a plain value predict one from then on."""
        if not (in_loop and self._learns):
            return
        shape, kind = _shape(args, kwargs), self._classify(value)
        if shape in self._seen or len(self._seen) < _SHAPES:
            self._seen[shape] = min(kind, self._seen.get(shape, kind))

    def _classify(self, value: Any) -> Returns:
        if type(value) in PLAIN_TYPES:
            return Returns.VALUE
        if inspect.iscoroutine(value):
            return Returns.COROUTINE
        if isinstance(value, asyncio.Future):
            return Returns.FUTURE
        if not has_any(value, "__await__", "__aiter__", "__aenter__") or has_any(value, "__iter__", "__enter__"):
            return Returns.VALUE
        # A `Deferred` has none of the result's other methods until it is used, as in `find().to_list()`.
        replaceable = inspect.isawaitable(value) or inspect.isasyncgen(value) or has_only_protocols(value)
        return Returns.ASYNC_OBJECT if replaceable and is_unfinished(value) else Returns.VALUE


def _shape(args: tuple[Any, ...], kwargs: dict[str, Any]) -> Hashable:
    """Summarize what commonly selects between a function's blocking and async modes: types, flags and callbacks."""

    def summarize(value: Any) -> Hashable:
        if type(value) in (FunctionType, MethodType, functools.partial):
            return getattr(value, "__code__", None), is_async(value)
        return value if type(value) is bool else id(type(value))

    return *kwargs, *map(summarize, (*args, *kwargs.values()))


def expected_by(caller: FrameType, *, keywords: bool) -> Returns:
    """Return what the caller's next instruction needs. `keywords` is whether the call has keyword arguments."""
    if not caller.f_code.co_flags & (inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR):
        return Returns.VALUE
    call, kind = _call_site(caller.f_code, caller.f_lasti)
    # In `await f(*map(wrapper, items))`, the same instruction also calls the wrapper, always without keywords.
    return kind if keywords or call != "CALL_FUNCTION_EX" else Returns.VALUE


@functools.lru_cache(maxsize=1024)
def _call_site(code: CodeType, offset: int) -> tuple[str, Returns]:
    instructions = list(dis.get_instructions(code))
    index = sum(each.offset <= offset for each in instructions)
    call, following = instructions[index - 1].opname, instructions[index : index + 2]
    if call in _CALLS and following:
        if following[0].opname == "GET_AWAITABLE":
            return call, Returns.COROUTINE
        if following[0].opname in ("GET_AITER", "BEFORE_ASYNC_WITH") or (
            (following[-1].opname, following[-1].argrepr) == ("LOAD_SPECIAL", "__aexit__")
        ):
            return call, Returns.ASYNC_OBJECT
    return call, Returns.VALUE


def _returns_coroutine(function: Any, args: Sequence[Any], depth: int) -> bool:
    """Return whether the function is async, is annotated so, or always returns the call of such a function.

    `args` are its leading arguments, as far as they are known.
    """
    if not depth or not callable(function) or isinstance(function, type):
        return False
    if type(function) is FunctionType and function.__code__ in FORWARDING:
        return _returns_coroutine(vars(function)["__wrapped__"], args, depth)
    if not isinstance(getattr(function, "__code__", _look_up.__code__), CodeType):
        return False  # a mock of a function, which `inspect` takes for an async one
    if is_async(function):
        return True
    if isinstance(function, functools.partial):
        return _returns_coroutine(function.func, (*function.args, *args), depth - 1)
    if inspect.ismethod(function):
        return _returns_coroutine(function.__func__, (function.__self__, *args), depth - 1)
    if not isinstance(function, FunctionType):
        call = type(function).__call__
        return isinstance(call, FunctionType) and _returns_coroutine(call, (function, *args), depth - 1)
    if _annotated_awaitable(function):
        return True
    callees = _returned_calls(function.__code__)
    return bool(callees) and all(_returns_coroutine(_look_up(function, args, *each), (), depth - 1) for each in callees)


def _annotated_awaitable(function: FunctionType) -> bool:
    if hasattr(function, "__wrapped__"):  # the annotations were copied from another function
        return False
    with suppress(NameError):  # Python 3.14 evaluates annotations here
        annotation = str(function.__annotations__.get("return"))
        return "] |" not in annotation and _ANNOTATION.fullmatch(annotation) is not None
    return False


@functools.lru_cache(maxsize=1024)
def _returned_calls(code: CodeType) -> tuple[tuple[str, ...], ...]:
    """Return the dotted name in each `return a.b.c(...)`, or nothing if the code can return in any other way."""
    if code.co_flags & (inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR):
        return ()
    instructions = list(dis.get_instructions(code))
    assigned = {each.argval for each in instructions if each.opname in ("STORE_FAST", "STORE_DEREF")}
    callees = [_callee(instructions[: end + 1]) for end, each in enumerate(instructions) if "RETURN_" in each.opname]
    return tuple(callees) if all(callee and callee[0] not in assigned for callee in callees) else ()


def _callee(instructions: list[dis.Instruction]) -> tuple[str, ...]:
    """Return the dotted name whose call the last instruction returns, or nothing."""
    *before, last = instructions
    if last.opname != "RETURN_VALUE" or last.is_jump_target or not before or before[-1].opname not in _CALLS:
        return ()
    # Walk back to the start of the expression, noting how far the stack is above its start after each instruction.
    steps: list[tuple[dis.Instruction, int]] = []
    height = 1
    for each in reversed(before):
        if each.opname not in _PADDING:
            steps.insert(0, (each, height))
        height -= dis.stack_effect(each.opcode, each.arg)
        if height == 0:
            break
        if each.is_jump_target:
            return ()
    if height != 0 or steps[0][0].opname not in _NAMES:
        return ()
    length = next(index for index, (each, _) in enumerate(steps) if index and each.opname not in _ATTRIBUTES)
    # The name is the callee only if everything up to the call works above it on the stack.
    base = steps[length - 1][1] + _null_follows(before, steps[length - 1][0])
    if any(above <= base for _, above in steps[length:-1]):
        return ()
    return tuple(each.argval for each, _ in steps[:length])


def _null_follows(instructions: list[dis.Instruction], load: dis.Instruction) -> bool:
    """Return whether the callee's second stack slot is filled after it is loaded, as from Python 3.13 on."""
    return instructions[instructions.index(load) + 1].opname == "PUSH_NULL"


def _look_up(function: FunctionType, args: Sequence[Any], name: str, *attributes: str) -> Any:
    """Evaluate a dotted name as the function would. Return None if that would run a property or fail."""
    code = function.__code__
    try:
        if name in code.co_freevars:
            value = (function.__closure__ or ())[code.co_freevars.index(name)].cell_contents
        elif name in (*code.co_varnames, *code.co_cellvars):
            value = args[code.co_varnames[: code.co_argcount].index(name)]
        else:
            value = function.__globals__[name]
        for attribute in attributes:
            found = inspect.getattr_static(value, attribute)
            harmless = (FunctionType, staticmethod, classmethod, functools.cached_property, MemberDescriptorType)
            if hasattr(type(found), "__get__") and not isinstance(found, harmless):
                return None
            value = getattr(value, attribute)
    except Exception:  # the call itself will raise it
        return None
    return value
