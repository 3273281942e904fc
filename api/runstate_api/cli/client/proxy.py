"""Choose the forward proxy of each endpoint from `--proxy` or RUNSTATE_PROXY: a URL, `env` or `none`.

The SDK interprets the setting. It is slow to import, so it is loaded only if there is a proxy to choose.
"""

import os
from collections.abc import Callable

from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
lazy from runstate.config.forward_proxy import Proxy, choose
lazy from runstate.errors import ConfigError

PROXY = "RUNSTATE_PROXY"

ProxyChoice = Callable[[str], "Proxy | None"]  # from an endpoint to its proxy; raises CommandError for a bad variable


def direct(endpoint: str) -> None:
    """The `ProxyChoice` that uses no proxy."""


def find_proxy(flag: str | None) -> ProxyChoice:
    """Interpret the flag, or else the environment variable. Raises CommandError if the value is invalid."""
    if flag and flag.isspace():
        raise CommandError("--proxy must not be empty", EXIT_USAGE)
    if (flag or os.environ.get(PROXY, "")).strip().lower() in ("", "none"):
        return direct
    _choose(flag, [])  # reject a bad value before the command starts its work
    return lambda endpoint: _choose(flag, [endpoint]).get(endpoint)


def _choose(flag: str | None, endpoints: list[str]) -> dict[str, Proxy]:
    try:
        return choose(flag, endpoints, "--proxy")
    except ConfigError as error:
        raise CommandError(str(error), EXIT_USAGE) from None
