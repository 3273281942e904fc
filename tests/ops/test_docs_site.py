"""The site is built without a warning, so that no page is left out and no link of ours is dead, and is all there."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from ops.docgen import pages

LINK = re.compile(r"\]\(([^()\s]+)\)")


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("site")
    command = [
        sys.executable,
        "-m",
        "sphinx",
        "-c",
        "ops/docgen",
        "-q",
        "-W",
        "--keep-going",
        str(pages.DOCS),
        str(folder),
    ]
    done = subprocess.run(command, cwd=pages.ROOT, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    return folder


def test_every_page_can_be_found_by_words_and_read_by_models(site: Path) -> None:
    index = json.loads((site / "searchindex.js").read_text().removeprefix("Search.setIndex(").removesuffix(")"))
    assert set(index["docnames"]) == set(pages.names())
    listed = (site / "llms.txt").read_text()
    assert set(re.findall(r"\]\((\S+)\.md\)", listed)) == set(pages.names())
    assert "{" + "include}" not in (site / "llms-full.txt").read_text()
    assert "fencing" in (site / "llms-full.txt").read_text()


def test_what_lives_elsewhere_is_on_the_site(site: Path) -> None:
    """Each from its own file, with links that lead on within the site."""
    assert "A lost disk" in (site / "operating.html").read_text()
    assert 'href="node-options.html"' in (site / "operating.html").read_text()
    assert "claims.acquire" in (site / "http-reference.html").read_text()


def test_links_lead_somewhere_in_the_repository_too() -> None:
    """Most people read these files there, without the site: a page that only includes another tells them nothing."""
    listed = subprocess.run(["git", "ls-files", "*.md"], cwd=pages.ROOT, capture_output=True, text=True, check=False)
    for name in listed.stdout.split():
        path = pages.ROOT / name
        for target in LINK.findall(path.read_text(encoding="utf-8")) if path.exists() else ():
            file, _, anchor = target.partition("#")
            if "://" in target:
                continue
            found = path.parent / file if file else path
            assert found.exists(), f"{name}: {target}"
            if found.suffix == ".md":
                text = found.read_text(encoding="utf-8")
                assert not text.startswith("```{include}"), f"{name}: {target} leads to a page that only includes"
                assert not anchor or "```{made}" in text or anchor in anchors(text), f"{name}: {target}"


def anchors(text: str) -> set[str]:
    """Of its headings, as GitHub and the site make them."""
    headings = re.findall(r"^#+ (.+)$", text, re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}
