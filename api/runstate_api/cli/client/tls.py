"""The TLS trust store for commands: the system's CAs plus the one in RUNSTATE_CA_FILE.

The variable can also come from a local cluster's `DIR/env`. It applies to all of a command's connections.
"""

import functools
import os
import ssl
from collections.abc import Mapping
from pathlib import Path

from runstate_api.cli.client.env_file import CA_FILE
from runstate_api.cli.core.errors import CommandError
from runstate_cluster.runtime.text_files import encoding_problem


def trust(source: Mapping[str, str]) -> None:
    """Use the CA file from the source that supplied the endpoints, unless the environment already sets one."""
    if path := source.get(CA_FILE):
        os.environ.setdefault(CA_FILE, path)


def tls_context() -> ssl.SSLContext:
    """Return the client TLS context. Raises CommandError if RUNSTATE_CA_FILE is not a readable certificate."""
    return _context(os.environ.get(CA_FILE, "").strip())


@functools.cache
def _context(authority: str) -> ssl.SSLContext:
    context = ssl.create_default_context()
    if authority:
        try:
            context.load_verify_locations(authority)
        except OSError as error:
            reason = error.strerror if not isinstance(error, ssl.SSLError) else "not a PEM certificate"
            raise CommandError(
                f"failed to load {CA_FILE} {authority}: {encoding_problem(Path(authority)) or reason}"
            ) from None
    return context
