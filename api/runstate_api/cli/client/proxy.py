"""Choose the forward proxy of each endpoint from `--proxy` or RUNSTATE_PROXY: a URL, `env` or `none`.

The SDKs have their own implementations, and `sdk/fixtures/proxies.json` lists the rules that all follow. No message
repeats a value, because it may contain a password.
"""

import base64
import ipaddress
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from urllib.parse import unquote_to_bytes, urlsplit

from runstate_api.cli.core.errors import EXIT_USAGE, CommandError

PROXY = "RUNSTATE_PROXY"

_EXAMPLE = "http://proxy.example.com:3128"
_URL = re.compile(r"http://(?:([^\s/?#]*)@)?([\w.-]+|\[[\da-f:.]+\])(?::(\d{1,5}))?/?", re.IGNORECASE | re.ASCII)
_WITH_PORT = re.compile(r"(\[.*\]|[^:]*):(\d{1,5})", re.ASCII)


@dataclass(frozen=True)
class Proxy:
    """A forward proxy: its URL without credentials, and the `Proxy-Authorization` header if it has any."""

    url: str
    authorization: str | None = field(default=None, repr=False)


ProxyChoice = Callable[[str], Proxy | None]  # from an endpoint to its proxy; raises CommandError for a bad variable


def direct(endpoint: str) -> None:
    """The `ProxyChoice` that uses no proxy."""


def find_proxy(flag: str | None, environ: Mapping[str, str]) -> ProxyChoice:
    """Interpret the flag, or else the environment variable. Raises CommandError if the value is invalid."""
    source, setting = ("--proxy", flag.strip()) if flag else (PROXY, environ.get(PROXY, "").strip() or "none")
    if setting.lower() == "none":
        return direct
    if setting.lower() == "env":
        return lambda endpoint: _from_environment(environ, endpoint)
    if "://" not in setting:
        raise _invalid(source, f"must be a URL such as {_EXAMPLE}, 'env' or 'none'")
    proxy = _parse(setting, source)
    return lambda endpoint: proxy


def _invalid(source: str, problem: str) -> CommandError:
    return CommandError(f"{source}: {problem}", EXIT_USAGE)


def _parse(text: str, source: str) -> Proxy:
    if text.lower().startswith("socks"):
        raise _invalid(source, f"SOCKS proxies are not supported; use an HTTP proxy, such as {_EXAMPLE}")
    if text.lower().startswith("https://"):
        raise _invalid(
            source,
            "TLS to the proxy is not supported; use its http:// URL. Requests to https endpoints stay encrypted.",
        )
    parts = _URL.fullmatch(text)
    if parts is None or not text.isprintable() or not 0 < int(parts[3] or 80) < 65536 or not _is_host(parts[2]):
        raise _invalid(
            source,
            f"is not a valid proxy URL; use a URL such as {_EXAMPLE}, and percent-encode special characters "
            "in the user name and password",
        )
    url = f"http://{parts[2].lower()}:{int(parts[3] or 80)}"
    if not parts[1]:
        return Proxy(url)
    user, _, password = parts[1].partition(":")
    return Proxy(url, "Basic " + base64.b64encode(unquote_to_bytes(f"{user}:{password}")).decode())


def _is_host(text: str) -> bool:
    try:
        _ = ipaddress.IPv6Address(text[1:-1]) if text.startswith("[") else text.encode("idna")
    except ValueError:
        return False
    return True


def _from_environment(environ: Mapping[str, str], endpoint: str) -> Proxy | None:
    url = urlsplit(endpoint)
    host, port = (url.hostname or "").rstrip("."), url.port or (443 if url.scheme == "https" else 80)
    exempt = _variable(environ, "no_proxy")[1].lower().replace(",", " ").split()
    if any(_exempts(entry, host, port) for entry in exempt):
        return None
    for name, value in (_variable(environ, f"{url.scheme}_proxy"), _variable(environ, "all_proxy")):
        if value:
            return _parse(value if "://" in value else f"http://{value}", name)
    return None


def _variable(environ: Mapping[str, str], name: str) -> tuple[str, str]:
    """Return the name and value of a standard variable. The lower-case one wins, even if it is empty."""
    # Under CGI, a visitor's `Proxy` header arrives as HTTP_PROXY.
    if name not in environ and not (name == "http_proxy" and "REQUEST_METHOD" in environ):
        name = name.upper()
    return name, environ.get(name, "").strip()


def _exempts(entry: str, host: str, port: int) -> bool:
    """Return whether an entry of NO_PROXY matches: `*`, a domain, an IP address or a network, with an optional port."""
    if with_port := _WITH_PORT.fullmatch(entry):
        if int(with_port[2]) != port:
            return False
        entry = with_port[1]
    if entry == "*":
        return True
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return f".{host}".endswith("." + entry.removeprefix("*.").strip("."))
    try:
        return address in ipaddress.ip_network(entry.strip("[]"), strict=False)
    except ValueError:
        return False
