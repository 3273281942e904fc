"""Serve the web console at `/console`. Its static files need no API key.

The web files in `console/` are served unchanged, with no build step or external resources. The page asks for an API
key and then calls the API like any other client. It displays keys, names and errors that agents supply, so the Content
Security Policy allows only these scripts, and only HTML created by the Trusted Types policy in `lib/html.js`.
"""

import json
from collections.abc import Iterator, Mapping
from functools import cache
from hashlib import blake2b
from importlib.resources import files
from importlib.resources.abc import Traversable

from runstate_api.http.node_endpoint import NodeEndpoint
from runstate_api.http.request import Call
from runstate_api.http.response import Page
from runstate_statemachine.core.declarations import EVENT_TYPES
from runstate_statemachine.schema.errors import NOT_FOUND, ApiError

PAGE = "index.html"
CONTENT_TYPES = {  # files of other types, such as DESIGN.md, are not served
    "css": "text/css; charset=utf-8",
    "html": "text/html; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "svg": "image/svg+xml",
}

POLICY = "; ".join(
    (
        "default-src 'none'",
        "script-src 'self'",
        "style-src 'self'",
        "img-src 'self'",
        "connect-src 'self'",
        "base-uri 'none'",
        "form-action 'none'",
        "frame-ancestors 'none'",
        "require-trusted-types-for 'script'",
        "trusted-types console",
    )
)
# `no-cache` makes the browser revalidate each file by its ETag, so it never runs stale files after an upgrade.
_HEADERS = (
    f"Content-Security-Policy: {POLICY}\r\n"
    "X-Content-Type-Options: nosniff\r\n"
    "Referrer-Policy: no-referrer\r\n"
    "Cross-Origin-Opener-Policy: same-origin\r\n"
    "Cross-Origin-Resource-Policy: same-origin\r\n"
    "Cache-Control: no-cache\r\n"
)
_FILE_ROUTES = (
    ("console.file", "/console/{file}", "A static file of the web console."),
    ("console.folder-file", "/console/{folder}/{file}", "A static file in a folder of the web console."),
    ("console.subfolder-file", "/console/{folder}/{subfolder}/{file}", "A static file in a subfolder of the console."),
)


@cache  # `runstate.testing` builds a server for each test
def _pages() -> Mapping[tuple[str, ...], tuple[str, Page]]:
    """Return each file's ETag and response, by its path."""
    meanings = _tagged("application/json", json.dumps(EVENT_TYPES, sort_keys=True).encode())
    return {("event_types.json",): meanings, **dict(_load(files("runstate_api").joinpath("console"), ()))}


def _load(folder: Traversable, path: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], tuple[str, Page]]]:
    for entry in folder.iterdir():
        if entry.is_dir():
            yield from _load(entry, (*path, entry.name))
        elif content_type := CONTENT_TYPES.get(entry.name.rpartition(".")[2]):
            yield (*path, entry.name), _tagged(content_type, entry.read_bytes())


def _tagged(content_type: str, body: bytes) -> tuple[str, Page]:
    tag = f'"{blake2b(body, digest_size=12).hexdigest()}"'
    return tag, Page(200, content_type, body, f"{_HEADERS}ETag: {tag}\r\n")


class ConsolePage:
    """The console's files, loaded at startup. A request is only a lookup in this table and never touches the disk."""

    def __init__(self) -> None:
        self._pages = _pages()

    def endpoints(self) -> list[NodeEndpoint]:
        html = CONTENT_TYPES["html"]
        page = NodeEndpoint("console", "GET", "/console", None, "The web console.", self.page, content_type=html)
        return [page] + [
            NodeEndpoint(name, "GET", path, None, summary, self.file, content_type="*/*", errors=(NOT_FOUND,))
            for name, path, summary in _FILE_ROUTES
        ]

    async def page(self, call: Call) -> Page:
        return self._serve(call, (PAGE,))

    async def file(self, call: Call) -> Page:
        path = tuple(call.values)
        if path == ("",):  # at `/console/`, the page's relative URLs would resolve to the wrong folder
            return Page(308, CONTENT_TYPES["html"], b"", "Location: ../console\r\n")
        return self._serve(call, path)

    def _serve(self, call: Call, path: tuple[str, ...]) -> Page:
        if call.invalid is not None:
            raise call.invalid
        if path not in self._pages:
            raise ApiError(NOT_FOUND, f"the console has no file {'/'.join(path)!r}")
        tag, page = self._pages[path]
        known = call.request.headers.get("If-None-Match", "") if call.request is not None else ""
        if tag in known:
            return Page(304, page.content_type, b"", page.headers)
        return page
