"""Predict whether a plain `def` is an async function in disguise, before calling it.

The wrapper must choose before the call: block until the verb is ready, or return at once and wait when the result is
used. A wrong choice of the second kind would hand a coroutine to code that expects a value, so it needs evidence.
`__wrapped__` is not evidence, because a wrapper of an `async def` may run the coroutine itself. Nor are earlier
results, because a dispatcher may call an async tool and then a synchronous one.

Bytecode that this module does not recognize only means that there is no evidence.
"""

from __future__ import annotations

import bisect
import dis
import enum
import functools
import inspect
import re
from collections import ChainMap
from collections.abc import Callable, Mapping, Sequence
from types import BuiltinFunctionType, CodeType, FrameType, FunctionType, MemberDescriptorType
from typing import Any

from runstate._core.identity.definitions import closure
from runstate._core.runtime.threads import is_async
from runstate._core.values.annotations import own_annotations

_DEPTH = 8  # functions followed from a wrapper to an `async def`
_CALLS = {"CALL", "CALL_KW", "CALL_METHOD", "CALL_FUNCTION", "CALL_FUNCTION_KW", "CALL_FUNCTION_EX"}
_NAMES = {"LOAD_GLOBAL", "LOAD_DEREF", "LOAD_FAST", "LOAD_FAST_BORROW", "LOAD_FAST_CHECK"}
# What an instruction leaves on top of the stack, in the notation of `_trace`. The default is one unknown value.
_RESULTS: dict[str, list[str]] = {"PUSH_NULL": [""], "COPY": ["?", "?"], "LOAD_SUPER_ATTR": ["?", "?"]}
_RESULTS |= {name: [] for name in dis.opmap if re.match("PRECALL|KW_NAMES|EXTENDED_ARG|NOT_TAKEN|POP_JUMP", name)}
_RESULTS |= {name: ["<tuple>"] for name in ("LOAD_CONST", "BUILD_TUPLE", "LIST_TO_TUPLE", "CALL_INTRINSIC_1")}
_COMPREHENSION_SETUP = re.compile("LOAD_FAST_AND_CLEAR|MAKE_CELL|SWAP|BUILD_(LIST|SET|MAP)|EXTENDED_ARG")
_ANNOTATION = re.compile(r"([\w.]+\.)?(Awaitable|Coroutine)(\[.*\])?")

FORWARDING: set[CodeType] = set()  # the code of SDK wrappers, whose result is of the same kind as that of `__wrapped__`


class Returns(enum.Enum):
    """What a call returns."""

    VALUE = enum.auto()
    ASYNC_OBJECT = enum.auto()  # for `async with`, `async for` or `await`, but no coroutine
    COROUTINE = enum.auto()


def predict(function: Callable[..., Any], args: Sequence[Any]) -> Returns:
    """Return the kind of result to expect, which is VALUE unless the function's code is evidence for another."""
    return Returns.COROUTINE if _returns_coroutine(function, args, _DEPTH) else Returns.VALUE


def expected_by(caller: FrameType) -> Returns:
    """Return what the caller's next instruction needs, unless C code may have called the wrapper for its own use."""
    if not caller.f_code.co_flags & (inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR):
        return Returns.VALUE
    trace = _trace(caller.f_code)
    names = ChainMap(_locals(caller.f_code), caller.f_globals, caller.f_builtins)
    index = bisect.bisect(trace, caller.f_lasti, key=lambda entry: entry[0].offset)
    (call, stack), following = trace[index - 1], [each for each, _ in trace[index : index + 2]]
    # In `await min(tasks, key=wrapper)`, a builtin calls the wrapper. A class calls its `__init__` in the same way.
    if call.opname not in _CALLS or isinstance(_look_up(names, _callee(call, stack)), (type, BuiltinFunctionType)):
        return Returns.VALUE
    # In `await f(*map(wrapper, items))`, the instruction that calls `f` also runs the iterator.
    starred = stack[-1 if call.arg == 0 else -2] if call.opname == "CALL_FUNCTION_EX" else "<tuple>"
    if starred != "<tuple>" and type(_look_up(names.new_child(caller.f_locals), starred)) not in (tuple, list):
        return Returns.VALUE
    if following[0].opname == "GET_AWAITABLE":
        return Returns.COROUTINE
    enters = (following[-1].opname, following[-1].argrepr) == ("LOAD_SPECIAL", "__aexit__")
    is_object = enters or following[0].opname == "BEFORE_ASYNC_WITH" or _starts_async_for(trace[index:])
    return Returns.ASYNC_OBJECT if is_object else Returns.VALUE


def _starts_async_for(trace: list[tuple[dis.Instruction, list[str]]]) -> bool:
    """Return whether these instructions begin by iterating over the top of the stack with `async for`.

    From Python 3.15, a comprehension is set up before its GET_AITER, and a generator expression contains its own.
    """
    first, stack = next(entry for entry in trace if not _COMPREHENSION_SETUP.fullmatch(entry[0].opname))
    return first.opname == "GET_AITER" or (first.opname == "CALL" and stack[-2:-1] == ["<async for>"])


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
    # The annotations of a wrapper were copied from another function.
    annotation = "" if hasattr(function, "__wrapped__") else str(own_annotations(function).get("return"))
    if "] |" not in annotation and _ANNOTATION.fullmatch(annotation):
        return True
    code = function.__code__
    callees = _returned_calls(function.__code__)
    given = dict(zip(code.co_varnames[: code.co_argcount], args, strict=False))
    names = ChainMap(closure(function), given, _locals(code), function.__globals__)
    return bool(callees) and all(_returns_coroutine(_look_up(names, each), (), depth - 1) for each in callees)


@functools.lru_cache(maxsize=1024)
def _returned_calls(code: CodeType) -> list[str]:
    """Return the dotted name in each `return a.b.c(...)`, or nothing if the code can return in any other way."""
    trace = [] if code.co_flags & (inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR) else _trace(code)
    stores = [each.argrepr for each, _ in trace if each.opname.startswith(("STORE_FAST", "STORE_DEREF"))]
    assigned = ", ".join(stores).split(", ")  # one instruction can assign two names
    results = [stack[-1] if each.opname == "RETURN_VALUE" else "?" for each, stack in trace if "RETURN_" in each.opname]
    callees = [each[:-2] for each in results if each.endswith("()") and each[:-2].partition(".")[0] not in assigned]
    return callees if len(callees) == len(results) else []


@functools.lru_cache(maxsize=256)
def _trace(code: CodeType) -> list[tuple[dis.Instruction, list[str]]]:
    """Return each instruction with the stack before it. A value is like "a.b" or "a.b()", "?" if unknown, or empty."""
    trace = []
    stack = ["?"]
    branches = dict[int, list[str]]()
    for each in dis.get_instructions(code):
        trace.append((each, stack := branches.get(each.offset, stack)))
        effect = dis.stack_effect(each.opcode, each.arg, jump=False)
        top = _RESULTS.get(each.opname, ["?"])
        if each.opcode in (*dis.hasjrel, *dis.hasjabs):
            branches[each.argval] = _after(stack, dis.stack_effect(each.opcode, each.arg, jump=True), top)
        elif each.opname in _NAMES:
            top = [""] * (effect - 1) + [each.argval]
        elif each.opname.count("LOAD_FAST") == 2:
            top = list(each.argval)
        elif each.opname in ("LOAD_ATTR", "LOAD_METHOD"):
            top = [""] * effect + [f"{stack[-1]}.{each.argval}"]
        elif each.opname in _CALLS:
            top = [f"{_callee(each, stack)}()"]
        elif isinstance(each.argval, CodeType) and each.argval.co_name == "<genexpr>":
            loops = [inner.opname for inner in dis.get_instructions(each.argval) if inner.opname.endswith("ITER")]
            top = ["<async for>" if loops[:1] == ["GET_AITER"] else "?"]
        elif each.opname in ("MAKE_FUNCTION", "SET_FUNCTION_ATTRIBUTE") and stack[-1] == "<async for>":
            top = stack[-1:]
        stack = _after(stack, effect, top)
    return trace


def _after(stack: list[str], effect: int, top: list[str]) -> list[str]:
    return (stack + ["?"] * effect)[: max(len(stack) + effect - len(top), 1)] + top


def _callee(call: dis.Instruction, stack: list[str]) -> str:
    return next(filter(None, stack[dis.stack_effect(call.opcode, call.arg) - 1 :]), "?")


def _locals(code: CodeType) -> dict[str, Any]:
    return dict.fromkeys((*code.co_varnames, *code.co_cellvars, *code.co_freevars))


def _look_up(names: Mapping[str, Any], dotted: str) -> Any:
    """Evaluate a dotted name. Return None if that would run a property or fail."""
    name, *attributes = dotted.split(".")
    try:
        value = names[name]
        for attribute in attributes:
            found = inspect.getattr_static(value, attribute)
            harmless = (FunctionType, staticmethod, classmethod, functools.cached_property, MemberDescriptorType)
            if hasattr(type(found), "__get__") and not isinstance(found, harmless):
                return None
            value = getattr(value, attribute)
    except Exception:  # the call itself will raise it
        return None
    return value
