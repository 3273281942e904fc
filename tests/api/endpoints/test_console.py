"""The files of the console as a node gives them away: to anybody, with headers that hold the page to itself."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

import runstate_api
from runstate_api.endpoints.console import CONTENT_TYPES, POLICY
from tests.api.support.server import Api, served

FOLDER = Path(runstate_api.__file__).with_name("console")
FILES = sorted(path for path in FOLDER.iterdir() if path.is_file())
LINES_MAX, WIDTH_MAX = 350, 120


@served
async def test_every_file_is_served_without_a_key_and_locked_in(api: Api) -> None:
    for path, file in [("/console", FOLDER / "index.html"), *((f"/console/{file.name}", file) for file in FILES)]:
        reply = await api.request("GET", path)
        assert (reply.status, reply.content) == (200, file.read_bytes()), path
        assert reply.headers["Content-Type"] == CONTENT_TYPES[file.suffix[1:]]
        assert reply.headers["Content-Security-Policy"] == POLICY
        assert reply.headers["X-Content-Type-Options"] == "nosniff"
        assert reply.headers["Referrer-Policy"] == "no-referrer"


@served
async def test_what_a_browser_has_is_not_sent_again(api: Api) -> None:
    first = await api.request("GET", "/console/app.js")
    assert first.headers["Cache-Control"] == "no-cache"
    again = await api.request("GET", "/console/app.js", headers={"If-None-Match": first.headers["ETag"]})
    assert (again.status, again.content, again.headers["ETag"]) == (304, b"", first.headers["ETag"])
    changed = await api.request("GET", "/console/app.js", headers={"If-None-Match": '"of-an-older-release"'})
    assert (changed.status, changed.content) == (200, first.content)


@served
async def test_paths_that_are_none(api: Api) -> None:
    moved = await api.request("GET", "/console/")
    assert (moved.status, moved.headers["Location"]) == (308, "../console")
    for path in ("/console/none.js", "/console/..%2Fapp.py", "/console/%2Fetc%2Fpasswd", "/console/a/b"):
        assert (await api.request("GET", path)).code == "NOT_FOUND"
    assert (await api.request("POST", "/console")).code == "METHOD_NOT_ALLOWED"


def test_the_policy_allows_nothing_but_the_files() -> None:
    assert "unsafe" not in POLICY
    assert {"default-src 'none'", "frame-ancestors 'none'", "require-trusted-types-for 'script'"} <= set(
        POLICY.split("; ")
    )


@pytest.mark.parametrize("file", FILES, ids=lambda file: file.name)
def test_a_file_is_short_and_names_nothing_outside(file: Path) -> None:
    text = file.read_text(encoding="utf-8")
    assert len(text.splitlines()) <= LINES_MAX
    if file.suffix in (".js", ".css"):
        assert max(map(len, text.splitlines())) <= WIDTH_MAX
    addresses = set(re.findall(r"(?:https?:)?//[\w-]+\.[\w.-]+", text))
    assert addresses <= {"http://www.w3.org"}, "but for the name of SVG"
    if file.suffix == ".js":
        assert text.startswith("// "), "says what it holds"
        assert "innerHTML" not in text or file.name == "html.js", "one place writes HTML"


def test_no_script_and_no_style_stands_in_the_page() -> None:
    page = (FOLDER / "index.html").read_text(encoding="utf-8")
    assert not re.search(r"<script(?![^>]*\bsrc=)|<style|\sstyle=|\son\w+=", page)
