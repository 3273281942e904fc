"""Import every module of the sub-packages, and so declare all tables, operations, queries and event types."""

from importlib import import_module
from pkgutil import walk_packages

_FOUND = walk_packages(import_module(__package__).__path__, f"{__package__}.")

# This leaves out `machine`, which imports the registry. No outcome depends on the order of the imports.
PRIMITIVES = tuple(import_module(name) for name in sorted(one.name for one in _FOUND if one.name.count(".") > 1))
