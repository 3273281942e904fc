"""Whom a command believes when it talks HTTPS: the authorities of the system, and the one of RUNSTATE_CA_FILE.

The variable may also stand in `DIR/env` of a local cluster; it is the same for all that a command asks.
"""

import functools
import os
import ssl
from collections.abc import Mapping

from runstate_api.cli.client.env_file import CA_FILE
from runstate_api.cli.core.errors import CommandError


def trust(source: Mapping[str, str]) -> None:
    """Take the authority from where the endpoints were found, unless the environment names one."""
    if path := source.get(CA_FILE):
        os.environ.setdefault(CA_FILE, path)


def tls_context() -> ssl.SSLContext:
    """For the connections of this command. Raises CommandError when the variable names no certificate."""
    return _context(os.environ.get(CA_FILE, ""))


@functools.cache
def _context(authority: str) -> ssl.SSLContext:
    context = ssl.create_default_context()
    if authority:
        try:
            context.load_verify_locations(authority)
        except OSError as error:
            said = error.strerror if not isinstance(error, ssl.SSLError) else "it is no certificate in PEM"
            raise CommandError(f"{CA_FILE} {authority} cannot be used: {said}") from None
    return context
