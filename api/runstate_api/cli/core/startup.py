"""Shorten the start of a command that serves HTTP."""

import importlib
import os

_CA_FILE = "SSL_CERT_FILE"


def import_aiohttp_without_cas() -> None:
    """Import aiohttp for a process that will not use it as an HTTPS client. It would load the system's CAs twice."""
    given, os.environ[_CA_FILE] = os.environ.get(_CA_FILE), os.devnull
    try:
        importlib.import_module("aiohttp")
    finally:
        if given is None:
            del os.environ[_CA_FILE]
        else:
            os.environ[_CA_FILE] = given
