"""Which release this build is, as its nodes tell it to the others and to people. Nothing is decided by it."""

from functools import cache
from importlib.metadata import PackageNotFoundError, version


@cache
def release() -> str:
    """The version of the installed package, "" when it runs without being installed."""
    try:
        return version("runstate-cluster")
    except PackageNotFoundError:
        return ""
