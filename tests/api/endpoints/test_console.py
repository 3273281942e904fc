"""The console's static files: served without an API key, with strict security headers, and layered."""

from __future__ import annotations

import re
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

import runstate_api
from runstate_api.endpoints.console import CONTENT_TYPES, POLICY
from tests.api.support.server import Api, served

FOLDER = Path(runstate_api.__file__).resolve().with_name("console")
FILES = sorted(path for path in FOLDER.rglob("*") if path.is_file() and path.name != "DESIGN.md")
WIDTH_MAX = 120
LAYERS = ("lib", "components", "views", ".")  # lowest first; "." is the page shell


def name_of(file: Path) -> str:
    return file.relative_to(FOLDER).as_posix()


def imports() -> dict[Path, set[Path]]:
    """The files that each script imports. The node generates `event_types.json`."""
    pattern = re.compile(r"""\b(?:from|import)\s*\(?['"](\.[^'"]+)(?<!event_types\.json)['"]""")
    return {
        file: {(file.parent / target).resolve() for target in pattern.findall(file.read_text("utf-8"))}
        for file in FILES
        if file.suffix == ".js"
    }


@served
async def test_every_file_is_served_without_a_key_and_with_security_headers(api: Api) -> None:
    for path, file in [("/console", FOLDER / "index.html"), *((f"/console/{name_of(file)}", file) for file in FILES)]:
        reply = await api.request("GET", path)
        assert (reply.status, reply.content) == (200, file.read_bytes()), path
        assert reply.headers["Content-Type"] == CONTENT_TYPES[file.suffix[1:]]
        assert reply.headers["Content-Security-Policy"] == POLICY
        assert reply.headers["X-Content-Type-Options"] == "nosniff"
        assert reply.headers["Referrer-Policy"] == "no-referrer"


@served
async def test_matching_etag_gets_304(api: Api) -> None:
    first = await api.request("GET", "/console/app.js")
    assert first.headers["Cache-Control"] == "no-cache"
    again = await api.request("GET", "/console/app.js", headers={"If-None-Match": first.headers["ETag"]})
    assert (again.status, again.content, again.headers["ETag"]) == (304, b"", first.headers["ETag"])
    changed = await api.request("GET", "/console/app.js", headers={"If-None-Match": '"of-an-older-release"'})
    assert (changed.status, changed.content) == (200, first.content)


@served
async def test_unknown_paths_get_404_and_a_trailing_slash_redirects(api: Api) -> None:
    moved = await api.request("GET", "/console/")
    assert (moved.status, moved.headers["Location"]) == (308, "../console")
    for path in (
        "/console/none.js",
        "/console/DESIGN.md",
        "/console/..%2Fapp.py",
        "/console/%2Fetc%2Fpasswd",
        "/console/a/b",
        "/console/lib",
        "/console/lib/",
        "/console/lib/app.js",
        "/console/lib%2Fapi.js",
        "/console/lib/..%2Fapp.js",
        "/console/lib/..%2F..%2Fapp.py",
        "/console/lib/api.js/more",
        "/console/components/jobs/..%2F..%2Fapp.js",
    ):
        assert (await api.request("GET", path)).code == "NOT_FOUND", path
    assert (await api.request("POST", "/console")).code == "METHOD_NOT_ALLOWED"


def test_the_policy_allows_nothing_but_the_files() -> None:
    assert "unsafe" not in POLICY
    assert {"default-src 'none'", "frame-ancestors 'none'", "require-trusted-types-for 'script'"} <= set(
        POLICY.split("; ")
    )


@pytest.mark.parametrize("file", FILES, ids=name_of)
def test_a_file_has_short_lines_and_no_external_urls(file: Path) -> None:
    text = file.read_text(encoding="utf-8")
    if file.suffix in (".js", ".css"):
        assert max(map(len, text.splitlines())) <= WIDTH_MAX
    addresses = set(re.findall(r"(?:https?:)?//[\w-]+\.[\w.-]+", text))
    assert addresses <= {"http://www.w3.org"}, "only the SVG namespace is allowed"
    if file.suffix == ".js":
        assert text.startswith("// "), "a script starts with a comment that describes it"
        assert "innerHTML" not in text or file.name == "html.js", "only html.js writes HTML"


def test_imports_follow_the_layers() -> None:
    def layer(file: Path) -> int:
        return LAYERS.index(name_of(file.parent).partition("/")[0])

    graph = imports()
    assert graph[FOLDER / "app.js"], "the pattern finds imports"
    for file, targets in graph.items():
        for target in targets:
            assert target in graph, f"{name_of(file)} imports a missing file: {target}"
            assert layer(target) <= layer(file), f"{name_of(file)} imports {name_of(target)} from a higher layer"


def test_imports_have_no_cycles() -> None:
    TopologicalSorter(imports()).prepare()  # raises CycleError, which lists the cycle


def test_page_has_no_inline_script_or_style() -> None:
    page = (FOLDER / "index.html").read_text(encoding="utf-8")
    assert not re.search(r"<script(?![^>]*\bsrc=)|<style|\sstyle=|\son\w+=", page)
