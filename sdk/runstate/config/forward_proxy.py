"""Choose the forward proxy of each endpoint from the `proxy` setting: a URL, `env` or `none`.

Only `env` reads the standard variables, because many machines set them for the internet and reach the cluster directly.
They are interpreted here because aiohttp's `trust_env` would also send credentials from `~/.netrc`.

The `runstate` command also uses this module, and the TypeScript SDK follows the rules in `sdk/fixtures/proxies.json`.
No message repeats a value, because it may contain a password.
"""

from __future__ import annotations

import base64
import ipaddress
import os
import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from urllib.parse import unquote_to_bytes, urlsplit

from runstate.errors import ConfigError

VARIABLE = "RUNSTATE_PROXY"
DIRECT = "none"
FROM_ENVIRONMENT = "env"

_EXAMPLE = "http://proxy.example.com:3128"
_URL = re.compile(r"http://(?:([^\s/?#]*)@)?([\w.-]+|\[[\da-f:.]+\])(?::(\d{1,5}))?/?", re.IGNORECASE | re.ASCII)
_WITH_PORT = re.compile(r"(\[.*\]|[^:]*):(\d{1,5})", re.ASCII)


@dataclass(frozen=True)
class Proxy:
    """A forward proxy: its URL without credentials, and the `Proxy-Authorization` header if it has any."""

    url: str
    authorization: str | None = field(default=None, repr=False)


def choose(given: object, endpoints: Iterable[str], source: str = "proxy") -> dict[str, Proxy]:
    """Return the proxy of each endpoint that has one. `given` is the option named `source`. Raises ConfigError."""
    if given is not None and not isinstance(given, str):
        raise ConfigError(f"{source}: must be a string, such as {_EXAMPLE!r}, {FROM_ENVIRONMENT!r} or {DIRECT!r}")
    source, setting = find_setting(given, source)
    if setting.lower() == DIRECT:
        return {}
    if setting.lower() == FROM_ENVIRONMENT:
        return {url: proxy for url in endpoints if (proxy := _from_environment(url)) is not None}
    if "://" not in setting:
        raise ConfigError(f"{source}: must be a URL such as {_EXAMPLE}, {FROM_ENVIRONMENT!r} or {DIRECT!r}")
    return dict.fromkeys(endpoints, _parse(setting, source))


def find_setting(given: str | None, source: str = "proxy") -> tuple[str, str]:
    """Return the name and value of the setting that applies: the option named `source`, or else the variable."""
    if setting := (given or "").strip():
        return source, setting
    return VARIABLE, os.environ.get(VARIABLE, "").strip() or DIRECT


def _parse(text: str, source: str) -> Proxy:
    if text.lower().startswith("socks"):
        raise ConfigError(f"{source}: SOCKS proxies are not supported; use an HTTP proxy, such as {_EXAMPLE}")
    if text.lower().startswith("https://"):
        raise ConfigError(
            f"{source}: TLS to the proxy is not supported; use its http:// URL. Requests to https endpoints stay "
            "encrypted."
        )
    parts = _URL.fullmatch(text)
    if parts is None or not text.isprintable() or not 0 < int(parts[3] or 80) < 65536 or not _is_host(parts[2]):
        raise ConfigError(
            f"{source}: is not a valid proxy URL; use a URL such as {_EXAMPLE}, and percent-encode special characters "
            "in the user name and password"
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


def is_exempt(endpoint: str, no_proxy: str) -> bool:
    """Return whether a value of NO_PROXY lists the server of a URL. An entry may begin with that URL's scheme."""
    url = urlsplit(endpoint)
    host = (url.hostname or "").rstrip(".")
    port = url.port or (443 if url.scheme == "https" else 80)
    entries = no_proxy.lower().replace(",", " ").split()
    return any(_exempts(re.sub(f"^{url.scheme}://([^/]+)/?$", r"\1", entry), host, port) for entry in entries)


def _from_environment(endpoint: str) -> Proxy | None:
    if is_exempt(endpoint, _variable("no_proxy")[1]):
        return None
    for name, value in (_variable(f"{urlsplit(endpoint).scheme}_proxy"), _variable("all_proxy")):
        if value:
            return _parse(value if "://" in value else f"http://{value}", name)
    return None


def _variable(name: str) -> tuple[str, str]:
    """Return the name and value of a standard variable. The lower-case one wins, even if it is empty."""
    # Under CGI, a visitor's `Proxy` header arrives as HTTP_PROXY.
    if name not in os.environ and not (name == "http_proxy" and "REQUEST_METHOD" in os.environ):
        name = name.upper()
    return name, os.environ.get(name, "").strip()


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
