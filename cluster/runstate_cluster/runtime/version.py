"""The release version, as reported to peers and operators. It is informational only."""

from functools import cache
from importlib.metadata import PackageNotFoundError, version


@cache
def release() -> str:
    """Return the version of the installed package, or "" if it is not installed."""
    try:
        return version("runstate-cluster")
    except PackageNotFoundError:
        return ""
