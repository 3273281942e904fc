"""The console: a page for people at `/console`, and its files, from the node itself and without a key.

The files in `api/console/` are what is served: nothing builds them, and nothing on the page comes from anywhere else.
It asks for a key and then speaks to the API like any client. Keys, names and errors on it come from agents, so the
headers allow no script but these files, and no HTML but what the one policy of `html.js` makes.
"""

from __future__ import annotations

from hashlib import blake2b
from importlib.resources import files

from runstate_api.http.endpoint import Page
from runstate_api.http.node_endpoint import OwnEndpoint
from runstate_api.http.request import Call
from runstate_statemachine.schema.errors import NOT_FOUND, Refused

PAGE = "index.html"
CONTENT_TYPES = {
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
# A browser keeps the files and asks each time whether they are still these, so that after an upgrade none is old.
_HEADERS = (
    f"Content-Security-Policy: {POLICY}\r\n"
    "X-Content-Type-Options: nosniff\r\n"
    "Referrer-Policy: no-referrer\r\n"
    "Cross-Origin-Opener-Policy: same-origin\r\n"
    "Cross-Origin-Resource-Policy: same-origin\r\n"
    "Cache-Control: no-cache\r\n"
)


class ConsolePage:
    """The files, read once."""

    def __init__(self) -> None:
        self._pages: dict[str, tuple[str, Page]] = {}
        for file in files("runstate_api").joinpath("console").iterdir():
            _, _, suffix = file.name.rpartition(".")
            if suffix in CONTENT_TYPES:
                body = file.read_bytes()
                tag = f'"{blake2b(body, digest_size=12).hexdigest()}"'
                page = Page(200, CONTENT_TYPES[suffix], body, f"{_HEADERS}ETag: {tag}\r\n")
                self._pages[file.name] = tag, page

    def endpoints(self) -> list[OwnEndpoint]:
        html = CONTENT_TYPES["html"]
        return [
            OwnEndpoint("console", "GET", "/console", None, "The console, for people.", self.page, content_type=html),
            OwnEndpoint(
                "console.file",
                "GET",
                "/console/{file}",
                None,
                "What the console is made of.",
                self.file,
                content_type="*/*",
                errors=(NOT_FOUND,),
            ),
        ]

    async def page(self, call: Call) -> Page:
        return self._answer(call, PAGE)

    async def file(self, call: Call) -> Page:
        (name,) = call.values
        if not name:  # `/console/`, where the page would look for its files in the wrong place
            return Page(308, CONTENT_TYPES["html"], b"", "Location: ../console\r\n")
        return self._answer(call, name)

    def _answer(self, call: Call, name: str) -> Page:
        if call.invalid is not None:
            raise call.invalid
        if name not in self._pages:
            raise Refused(NOT_FOUND, f"the console has no file {name!r}")
        tag, page = self._pages[name]
        known = call.request.headers.get("If-None-Match", "") if call.request is not None else ""
        if tag in known:
            return Page(304, page.content_type, b"", page.headers)
        return page
