"""Addresses as people write them: `host:port`, an IPv6 host in brackets.

Pure functions of text: nothing is resolved or connected to, so that no name server can decide what an option means.
"""

import ipaddress
from urllib.parse import SplitResult, urlsplit

_PORTS = range(1, 65536)
_HOST_CHARACTERS = 253  # of a name, RFC 1035
_LABEL_CHARACTERS = 63  # of each part of it


def parse_address(text: str) -> tuple[str, int] | None:
    """`("10.0.0.1", 7070)` for `10.0.0.1:7070`, `("::1", 7070)` for `[::1]:7070`; None when it is no such address."""
    host, separator, port = text.rpartition(":")
    if not separator or not (port.isascii() and port.isdigit()) or len(port) > 5 or int(port) not in _PORTS:
        return None
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        return None
    if not _is_host(host):
        return None
    return host, int(port)


def parse_url(text: str) -> SplitResult | None:
    """The parts of an http or https URL with a host, None when it is none. urllib would drop line breaks unsaid."""
    try:
        url = urlsplit(text)
        fits = url.port is None or url.port in _PORTS
    except ValueError:
        return None
    if not fits or not text.isprintable() or url.scheme not in ("http", "https") or not _is_host(url.hostname or ""):
        return None
    return url


def _is_host(text: str) -> bool:
    """Whether a name server or a socket could be asked for it."""
    labels = text.rstrip(".").split(".")
    short = len(text) <= _HOST_CHARACTERS and all(0 < len(label) <= _LABEL_CHARACTERS for label in labels)
    return short and text.isprintable() and not any(character in " /@[]" for character in text)


def format_address(host: str, port: int) -> str:
    """The inverse of `parse_address`."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_loopback(host: str) -> bool:
    """True when packets to this host cannot leave the machine: 127.0.0.0/8, ::1, localhost."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def is_wildcard(host: str) -> bool:
    """True for an address that means "all interfaces" and so is nothing that a client could connect to."""
    try:
        return ipaddress.ip_address(host).is_unspecified
    except ValueError:
        return False
