"""How Sphinx builds the site: `make docs`. What a page says is put together in `pages.py`.

A new page is a file here and a line in a `toctree`, most often that of `index.md`. Its first sentence says what it is,
also in llms.txt. Its programs and commands are run by `tests/ops/test_docs_code.py`.
"""

import sys
from html import escape
from importlib.metadata import version as installed
from pathlib import Path

from docutils import nodes
from sphinx.application import Sphinx
from sphinx.transforms.post_transforms import SphinxPostTransform

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parent.parent))

from ops.docgen import llms, pages  # noqa: E402

project = "runstate cluster"
author = "the authors of runstate cluster"
release = version = installed("runstate-cluster")
html_title = "runstate cluster"
extensions = ["myst_parser", "sphinx_copybutton"]
exclude_patterns = ["__pycache__", "static"]

myst_heading_anchors = 4
myst_enable_extensions = ["colon_fence"]
suppress_warnings = ["misc.highlighting_failure"]  # of JSON with an ellipsis
copybutton_exclude = ".linenos, .gp, .go"

html_theme = "furo"
html_static_path = ["static"]
html_css_files = ["site.css"]
html_favicon = "../../api/runstate_api/console/favicon.svg"
html_logo = html_favicon
html_copy_source = False
html_show_sphinx = False
html_show_copyright = False
html_theme_options = {"sidebar_hide_name": False, "navigation_with_keys": True}
pygments_style, pygments_dark_style = "friendly", "github-dark"

# Of `make docs-links`. Addresses of a cluster on the reader's machine answer only there.
linkcheck_ignore = [r"http://127\.0\.0\.1.*", r"http://localhost.*"]
linkcheck_anchors_ignore_for_url = [r"https://github\.com/.*"]


class DrawnPictures(SphinxPostTransform):
    """Puts drawings into the page itself, where they take on its colours, in light and in dark."""

    default_priority = 5  # before Sphinx copies images
    formats = ("html",)

    def run(self, **_: object) -> None:
        for image in list(self.document.findall(nodes.image)):
            if image["uri"].endswith(".svg"):
                drawn = (Path(self.env.srcdir) / image["uri"]).read_text(encoding="utf-8")
                label = escape(image["alt"])
                drawn = drawn.replace("<svg ", f'<svg role="img" aria-label="{label}" ', 1)
                image.replace_self(nodes.raw("", f'<div class="drawn">{drawn}</div>', format="html"))


def _read(app: Sphinx, name: str, source: list[str]) -> None:
    source[0] = pages.text(name)
    for file in pages.sources(name):
        app.env.note_dependency(str(file))


def _outdated(*_: object) -> list[str]:
    """Pages that change with the code, whatever their own files say."""
    return [name for name in pages.names() if pages.is_made(name)]


def _finish(app: Sphinx, error: Exception | None) -> None:
    if error is None and app.builder.format == "html":
        llms.write(Path(app.outdir), llms.order(app.env.toctree_includes))


def setup(app: Sphinx) -> None:
    app.connect("source-read", _read)
    app.connect("env-get-outdated", _outdated)
    app.connect("build-finished", _finish)
    app.add_post_transform(DrawnPictures)
