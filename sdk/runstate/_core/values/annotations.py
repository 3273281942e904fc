"""Compile type annotations to shapes.

`typing.get_type_hints` fails as a whole if one name is undefined. Here such a name affects only its own position.
"""

from __future__ import annotations

import ast
import builtins
import collections
import dataclasses
import enum
import functools
import inspect
import linecache
import sys
import types
import typing
from collections import abc
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from runstate._core.identity.keys import DICTS
from runstate._core.values import models, shapes
from runstate._core.values.shapes import ANY, Mismatch, Shape, is_scalar

_SEQUENCES: dict[Any, type] = {
    **{kind: kind for kind in (list, set, frozenset, collections.deque)},
    **dict.fromkeys((abc.Sequence, abc.MutableSequence, abc.Collection, abc.Iterable), list),
    **dict.fromkeys((abc.Set, abc.MutableSet), set),
}
_MAPPINGS: dict[Any, type] = {
    **{kind: kind for kind in DICTS},
    **{kind: kind for kind in (collections.OrderedDict, collections.defaultdict, collections.Counter)},
    **dict.fromkeys((abc.Mapping, abc.MutableMapping), dict),
}
_QUALIFIERS = ("Annotated", "Required", "NotRequired", "ReadOnly", "Final")
_PRIMITIVES = (type(None), bool, int, float, str)

SIGNATURE_OPTIONS: dict[str, Any] = {}  # keep `inspect.signature` from failing on a lazy annotation
if sys.version_info >= (3, 14):
    from annotationlib import Format, get_annotations

    SIGNATURE_OPTIONS = {"annotation_format": Format.FORWARDREF}


class _Undefined(type):
    """Stands for an undefined name, also where the annotation subscripts it or reads its attributes."""

    def __getattr__(cls, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return cls

    def __getitem__(cls, item: object) -> Any:
        return cls


@dataclasses.dataclass(eq=False)
class Namespace:
    """The names that an annotation can use, and the shapes of its type variables."""

    module: Mapping[str, Any]
    local: Mapping[str, Any]
    variables: Mapping[Any, Shape] = dataclasses.field(default_factory=dict)
    imports: bool = False  # whether to import the names that the module imports only under TYPE_CHECKING

    def __getitem__(self, name: str) -> Any:
        # The names of `typing` are often imported only under TYPE_CHECKING.
        for names in (self.local, self.module, vars(builtins), vars(typing), {"typing": typing}):
            if name in names:
                return names[name]
        imported = _import_name(self.module, name) if self.imports else {}
        return imported.get(name, _Undefined(name, (), {}))


def compile_annotation(annotation: Any, namespace: Namespace) -> Shape:
    """Return the shape of an annotation. Raises Mismatch if it contains a class that can never be restored."""
    with suppress(Mismatch):  # a class that only the type checker needs may be one of those
        return _Compiler(namespace, imports=True).compile(annotation, namespace)
    return _Compiler(namespace, imports=False).compile(annotation, namespace)


def own_annotations(owner: Any) -> Mapping[str, Any]:
    """Return the annotations of a class or function. A lazy one that cannot be evaluated is returned as text."""
    if sys.version_info >= (3, 14):
        with suppress(Exception):
            return get_annotations(owner)
        # A ForwardRef's own text hides the names that are defined. The text of a lambda cannot be evaluated.
        hints, texts = (get_annotations(owner, format=each) for each in (Format.FORWARDREF, Format.STRING))
        failed = [name for name in hints if "ForwardRef(" in repr(hints[name]) and "<lambda>" not in texts[name]]
        return {**hints, **{name: texts[name] for name in failed}}
    return inspect.get_annotations(owner)


class _Compiler:
    def __init__(self, root: Namespace, *, imports: bool) -> None:
        self._root = root
        self._imports = imports
        self._known: dict[Any, Shape] = {}  # ends the recursion of recursive types
        self._in_model = False  # pydantic decides what the fields of a model may be

    def compile(self, hint: Any, namespace: Namespace) -> Shape:
        if isinstance(hint, typing.ForwardRef):
            module = sys.modules.get(hint.__forward_module__ or "")
            if module is not None and vars(module) is not namespace.module:
                namespace = Namespace(vars(module), {}, namespace.variables)
            hint = hint.__forward_arg__
        if isinstance(hint, str):
            return self._compile_text(hint, namespace)
        if isinstance(hint, _Undefined):
            return shapes.Unknown(f"{hint.__name__} is not defined at run time. Import it outside TYPE_CHECKING")
        if isinstance(hint, typing.TypeVar):
            with suppress(NameError):  # a bound is evaluated lazily
                return namespace.variables.get(hint) or self.compile(hint.__bound__ or Any, namespace)
        if hasattr(hint, "__supertype__"):
            return self.compile(hint.__supertype__, namespace)
        origin, args = typing.get_origin(hint) or hint, typing.get_args(hint)
        special = getattr(origin, "_name", None) or getattr(origin, "__name__", None)
        if getattr(origin, "__module__", None) in ("typing", "typing_extensions"):
            if special in _QUALIFIERS and args:
                return self.compile(args[0], namespace)
            if special == "Literal":
                return shapes.Constants(args)
            if special == "Self":
                return namespace.variables.get("Self", ANY)
        if origin in (typing.Union, types.UnionType):
            return shapes.Union([self.compile(arg, namespace) for arg in args])
        if origin in (abc.Awaitable, abc.Coroutine) and args:
            return self.compile(args[-1], namespace)
        if type(origin).__name__ == "TypeAliasType":
            return self._compile_alias(origin, [self.compile(arg, namespace) for arg in args])
        if origin is None or origin in _PRIMITIVES:
            return self._known.setdefault(origin, shapes.Primitive(origin or type(None)))
        if origin in (Any, object) or not isinstance(origin, type):
            return ANY
        if origin is tuple and hint not in (tuple, typing.Tuple) and ... not in args:  # noqa: UP006
            return shapes.Row(tuple, [self.compile(arg, namespace) for arg in args if arg != ()])
        return self._compile_class(origin, [self.compile(arg, namespace) for arg in args if arg is not ...])

    def _compile_text(self, text: str, namespace: Namespace) -> Shape:
        key = (text, id(namespace.module), *map(id, namespace.variables.values()))
        if key not in self._known:
            self._known[key] = reference = shapes.Reference()
            try:
                hint = eval(text, {}, typing.cast(Any, dataclasses.replace(namespace, imports=self._imports)))
            except Exception as error:
                reference.target = shapes.Unknown(f"the annotation {text!r} cannot be evaluated ({error}). Correct it")
            else:
                # A name can hold its own spelling, as after `Page = "Page"`.
                reference.target = ANY if isinstance(hint, str) and hint == text else self.compile(hint, namespace)
        return self._known[key]

    def _compile_alias(self, alias: Any, args: list[Shape]) -> Shape:
        key = (alias, *args)
        if key not in self._known:
            self._known[key] = reference = shapes.Reference()
            try:
                hint = alias.__value__
            except NameError as error:
                reference.target = shapes.Unknown(f"{error}. Import it outside TYPE_CHECKING")
            else:
                variables = dict(zip(alias.__type_params__, args, strict=False))
                reference.target = self.compile(hint, self._namespace(alias, variables))
        return self._known[key]

    def _compile_class(self, kind: Any, args: list[Shape]) -> Shape:
        first, second = [*args, ANY, ANY][:2]
        if kind is tuple or kind in _SEQUENCES:
            return shapes.Items(_SEQUENCES.get(kind, tuple), first)
        if kind in _MAPPINGS:
            return shapes.Entries(_MAPPINGS[kind], first, second)
        if issubclass(kind, enum.Enum):
            return self._known.setdefault(kind, shapes.Choice(kind))
        if is_scalar(kind):
            return self._known.setdefault(kind, shapes.Scalar(kind))
        key = (kind, *args)
        if key in self._known:
            return self._known[key]
        if models.is_model(kind):
            self._known[key] = model = shapes.Model(kind)
            self._fill_model(model)
        elif dataclasses.is_dataclass(kind):
            self._known[key] = record = shapes.Dataclass(kind)
            self._fill_dataclass(record, args)
        elif issubclass(kind, dict) and hasattr(kind, "__required_keys__"):
            self._known[key] = typed = shapes.Fields(dict, typed_dict=f"{kind.__module__}.{kind.__qualname__}")
            hints = self._hints(kind, args, typed)
            typed.fields = {name: self.compile(*hint) for name, hint in hints.items()}
            # `__required_keys__` overlooks a NotRequired inside a string annotation.
            typed.required = frozenset(n for n in kind.__required_keys__ if "NotRequired[" not in repr(hints[n][0]))
        elif issubclass(kind, tuple) and hasattr(kind, "_fields"):
            self._known[key] = row = shapes.Row(kind)
            hints = self._hints(kind, args, row)
            row.items = [self.compile(*hints[name]) if name in hints else ANY for name in kind._fields]
        elif issubclass(kind, (*_PRIMITIVES, list, tuple, dict)) or inspect.isabstract(kind) or _is_protocol(kind):
            return ANY
        else:
            return shapes.Unknown(f"{kind.__name__} has no JSON form. Use a dataclass, a pydantic model or a JSON type")
        return self._known[key]

    def _fill_model(self, shape: shapes.Model) -> None:
        namespace = self._namespace(shape.kind, {})
        try:
            models.complete(shape.kind, namespace.local)
        except Exception as error:
            cause = str(error).partition("\n")[0]
            raise Mismatch(f"{shape.name} is not fully defined: {cause}. Define or import that name") from error
        if not self._in_model and (problem := models.lost_field(shape.kind)):
            raise Mismatch(problem)
        outer, self._in_model = self._in_model, True
        fields = models.model_fields(shape.kind)
        shape.fields = {name: self.compile(field.annotation, namespace) for name, field in fields.items()}
        self._in_model = outer

    def _fill_dataclass(self, shape: shapes.Dataclass, args: list[Shape]) -> None:
        fields, hints = dataclasses.fields(shape.kind), self._hints(shape.kind, args, shape)
        shape.fields = {field.name: self.compile(*hints.get(field.name, (Any, self._root))) for field in fields}
        parameters = inspect.signature(shape.kind.__init__, **SIGNATURE_OPTIONS).parameters
        named = [each for each in parameters.values() if each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)]
        shape.required = frozenset(each.name for each in named[1:] if each.default is each.empty)
        takes_any = any(each.kind is each.VAR_KEYWORD for each in parameters.values())
        shape.assigned = frozenset(f.name for f in fields if f.name not in parameters and not (takes_any and f.init))
        if self._in_model:
            return
        for name in sorted(shape.required):
            if name not in shape.fields:
                raise Mismatch(
                    f"{shape.name}() requires {name}, which is not a field. Make it a field or add a default"
                )
            if isinstance(found := shapes.resolve(shape.fields[name]), shapes.Unknown):
                raise Mismatch(f"{shape.name}.{name}: {found.problem}")

    def _hints(self, kind: Any, args: list[Shape], shape: Shape) -> dict[str, tuple[Any, Namespace]]:
        """Return the annotation of each field of a class, with the namespace of the base class that declares it."""
        variables = dict(zip(getattr(kind, "__parameters__", ()), args, strict=False))
        namespace = self._namespace(kind, {**variables, "Self": shape})
        hints: dict[str, tuple[Any, Namespace]] = {}
        generic = {typing.get_origin(base) or base: base for base in vars(kind).get("__orig_bases__", ())}
        for base in reversed(dict.fromkeys([*kind.__bases__, *generic])):
            if isinstance(base, type) and base.__module__ not in ("builtins", "typing"):
                base_args = [self.compile(arg, namespace) for arg in typing.get_args(generic.get(base))]
                hints.update(self._hints(base, base_args, shape))
        for name, hint in own_annotations(kind).items():
            if not (issubclass(kind, dict) and name in hints and hints[name][0] == hint):  # a TypedDict copies them
                hints[name] = (hint, namespace)
        return hints

    def _namespace(self, owner: Any, variables: Mapping[Any, Shape]) -> Namespace:
        """Return the namespace in which a class or an alias was defined."""
        module = getattr(sys.modules.get(owner.__module__), "__dict__", self._root.module)
        is_local = "<locals>" in getattr(owner, "__qualname__", "<locals>")
        nested = {name: each for name, each in getattr(owner, "__dict__", {}).items() if isinstance(each, type)}
        parameters = {each.__name__: each for each in getattr(owner, "__type_params__", ())}
        local = {**(self._root.local if is_local else {}), owner.__name__: owner, **nested, **parameters}
        return Namespace(module, local, variables)


def _is_protocol(kind: type) -> bool:
    return bool(getattr(kind, "_is_protocol", False))


# ---------------------------------------------------------------------- imports under `if TYPE_CHECKING:`


def _import_name(module: Mapping[str, Any], name: str) -> Mapping[str, Any]:
    """Run the imports of this name alone, given the module's globals. Return a scope that has it, if one has worked."""
    scope = {each: module.get(each) for each in ("__name__", "__package__", "__spec__")}
    for statement in _guarded_imports(module.get("__file__") or "").get(name, ()):
        with suppress(Exception):  # a package of stubs exists only for the type checker
            exec(statement, scope)
    return scope


@functools.lru_cache(maxsize=256)
def _guarded_imports(path: str) -> dict[str, list[str]]:
    """Return the guarded import statements of a file, by the one name that each binds."""
    try:
        tree = ast.parse("".join(linecache.getlines(path)))
    except SyntaxError:  # the file has changed since it was imported
        return {}
    guards = (node for node in ast.walk(tree) if isinstance(node, ast.If))
    blocks = (guard.body for guard in guards if ast.unparse(guard.test).rpartition(".")[2] == "TYPE_CHECKING")
    imports: dict[str, list[str]] = {}
    for node in (node for block in blocks for node in block if isinstance(node, (ast.Import, ast.ImportFrom))):
        prefix = f"from {'.' * node.level}{node.module or ''} " if isinstance(node, ast.ImportFrom) else ""
        for alias in node.names:
            name = alias.asname or alias.name.partition(".")[0]
            imports.setdefault(name, []).append(f"{prefix}import {ast.unparse(alias)}")
    return imports
