"""Parse `host:port` addresses, with IPv6 hosts in brackets.

These functions never resolve names or connect, so the meaning of an option does not depend on DNS.
"""

import ipaddress
from urllib.parse import SplitResult, urlsplit

_PORTS = range(1, 65536)
_HOST_CHARACTERS = 253  # maximum length of a host name (RFC 1035)
_LABEL_CHARACTERS = 63  # maximum length of one label


def parse_address(text: str) -> tuple[str, int] | None:
    """Parse `10.0.0.1:7070` or `[::1]:7070` into (host, port). Returns None for an invalid address."""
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
    """Parse an HTTP or HTTPS URL with a host, or return None. Rejects line breaks, which urllib silently drops."""
    try:
        url = urlsplit(text)
        fits = url.port is None or url.port in _PORTS
    except ValueError:
        return None
    if not fits or not text.isprintable() or url.scheme not in ("http", "https") or not _is_host(url.hostname or ""):
        return None
    return url


def _is_host(text: str) -> bool:
    """Return whether the text could be a host name or an IP address."""
    try:
        text.encode("idna")  # as the resolver does; its UnicodeError is not an OSError, so no dialler expects it
    except UnicodeError:
        return False
    labels = text.rstrip(".").split(".")
    short = len(text) <= _HOST_CHARACTERS and all(0 < len(label) <= _LABEL_CHARACTERS for label in labels)
    return short and text.isprintable() and not any(character in " /@[]" for character in text)


def is_loopback(host: str) -> bool:
    """Return whether the host is in 127.0.0.0/8, or is ::1 or localhost."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def is_wildcard(host: str) -> bool:
    """Return whether the host means "all interfaces", which is not an address that clients can connect to."""
    try:
        return ipaddress.ip_address(host).is_unspecified
    except ValueError:
        return False
