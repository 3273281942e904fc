"""Open an HTTP connection to a node, directly or through a forward proxy, and describe its failures."""

import http.client
import socket
import ssl
from typing import Any
from urllib.parse import urlsplit

from runstate_api.cli.client.env_file import CA_FILE
from runstate_api.cli.client.proxy import PROXY, ProxyChoice
from runstate_api.cli.client.tls import tls_context
lazy from runstate.config.forward_proxy import Proxy

FAILURES = (OSError, UnicodeError, http.client.HTTPException)  # what a request on a connection can raise

_UNKNOWN_CA_CODES = (18, 19, 20, 21)  # OpenSSL verification errors for an untrusted issuer
_CREDENTIALS_STATUSES = (401, 407)  # tinyproxy answers a wrong password with 401


class ProxyError(OSError):
    """The proxy is unreachable, or responded in place of the node with `status`."""

    def __init__(self, message: str, status: int | None = None) -> None:
        super().__init__(message)
        self.status = status


def connection_to(endpoint: str, timeout_seconds: float, choose: ProxyChoice) -> http.client.HTTPConnection:
    """Return an unopened connection. The timeout applies to each socket operation."""
    url, proxy = urlsplit(endpoint), choose(endpoint)
    secure = url.scheme == "https"
    host, port = url.hostname or "", url.port or (443 if secure else 80)
    if proxy is not None:
        return (_Tunnel if secure else _Relay)(host, port, timeout_seconds, proxy)
    if secure:
        return http.client.HTTPSConnection(host, port, timeout=timeout_seconds, context=tls_context())
    return http.client.HTTPConnection(host, port, timeout=timeout_seconds)


def describe_failure(error: BaseException, timeout_seconds: float) -> str:
    """Return a short reason for one of `FAILURES`."""
    match error:
        case TimeoutError():
            return f"no answer within {timeout_seconds:g} s"
        case ConnectionRefusedError():
            return "connection refused"
        case socket.gaierror():
            return f"no such host: {error.strerror}"
        case ssl.SSLCertVerificationError():
            hint = f"; {CA_FILE} names a private authority" if error.verify_code in _UNKNOWN_CA_CODES else ""
            return f"its certificate is not accepted: {error.verify_message.rstrip('.')}{hint}"
    return str(error) or type(error).__name__


def is_permanent(error: BaseException) -> bool:
    """Return whether retries at the same endpoint will fail in the same way until a setting changes."""
    if isinstance(error, ProxyError):
        return error.status in (*_CREDENTIALS_STATUSES, 403)
    return isinstance(error, ssl.SSLCertVerificationError)


class _Proxied(http.client.HTTPConnection):
    """A connection for requests to `host` whose socket leads to a proxy."""

    def __init__(self, host: str, port: int, timeout_seconds: float, proxy: Proxy) -> None:
        super().__init__(host, port, timeout=timeout_seconds)
        self._timeout_seconds = timeout_seconds
        self._proxy = proxy

    @property
    def _authority(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host.encode("idna").decode()
        return f"{host}:{self.port}"

    def connect(self) -> None:
        url = urlsplit(self._proxy.url)
        try:
            self.sock = socket.create_connection((url.hostname, url.port or 80), self._timeout_seconds)
        except OSError as error:
            reason = describe_failure(error, self._timeout_seconds)
            raise ProxyError(
                f"failed to connect to the proxy {self._proxy.url}: {reason}; check --proxy or {PROXY}"
            ) from None
        self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def _refusal(self, status: int) -> ProxyError:
        problem = f"responded with HTTP {status}; check that it allows and can reach this URL"
        if status in _CREDENTIALS_STATUSES:
            verb = "rejected the" if self._proxy.authorization else "requires"
            problem = f"{verb} credentials (HTTP {status}); use a URL such as http://USER:PASSWORD@HOST:PORT"
        return ProxyError(f"the proxy {self._proxy.url} {problem}", status)


class _Relay(_Proxied):
    """Sends plain requests to the proxy, which passes them on."""

    def putrequest(self, method: str, url: str, *arguments: Any, **options: Any) -> None:
        self.close()  # some proxies, such as tinyproxy, close the connection after each response without announcing it
        super().putrequest(method, f"http://{self._authority}{url}", *arguments, **options)
        self.putheader("Connection", "close")
        if self._proxy.authorization:
            self.putheader("Proxy-Authorization", self._proxy.authorization)

    def getresponse(self) -> http.client.HTTPResponse:
        response = super().getresponse()
        from_node = response.headers.get_content_type() == "application/json" and response.status != 407
        if response.status >= 300 and not from_node:
            response.close()
            raise self._refusal(response.status)
        return response


class _Tunnel(_Proxied):
    """Speaks TLS with the node through a CONNECT tunnel. `set_tunnel` would report a refusal without its status."""

    default_port = http.client.HTTPS_PORT

    def connect(self) -> None:
        context = tls_context()
        super().connect()
        lines = [f"CONNECT {self._authority} HTTP/1.1", f"Host: {self._authority}"]
        if self._proxy.authorization:
            lines.append(f"Proxy-Authorization: {self._proxy.authorization}")
        self.sock.sendall("\r\n".join([*lines, "", ""]).encode())
        with http.client.HTTPResponse(self.sock, method="CONNECT") as response:
            response.begin()
        if not 200 <= response.status < 300:
            raise self._refusal(response.status)
        self.sock = context.wrap_socket(self.sock, server_hostname=self.host)
