"""Sphinx configuration for `make docs`. Sphinx reads the pages that `pages.py` stages in build/docs-source.

To add a page, create a file in ops/docs and list it in a `toctree`, usually in index.md. Its first sentence becomes
its summary in llms.txt. `tests/ops/test_docs_code.py` and `tests/typescript/test_docs.py` run its code blocks.
"""

import gc
import sys
from html import escape
from importlib.metadata import version as installed
from pathlib import Path

from docutils import nodes
from sphinx.application import Sphinx
from sphinx.transforms.post_transforms import SphinxPostTransform

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parent.parent))

from ops.docgen import llms  # noqa: E402

# Sphinx keeps millions of nodes, which each full collection visits.
gc.set_threshold(100_000)

project = "runstate cluster"
author = "the authors of runstate cluster"
release = version = installed("runstate-cluster")
html_title = "runstate cluster"
extensions = ["myst_parser", "sphinx_copybutton"]

myst_heading_anchors = 4
myst_enable_extensions = ["colon_fence"]
suppress_warnings = ["misc.highlighting_failure"]  # JSON samples contain ellipses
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

# For `make docs-links`: skip the URLs of the reader's local cluster.
linkcheck_ignore = [r"http://127\.0\.0\.1.*", r"http://localhost.*"]
linkcheck_anchors_ignore_for_url = [r"https://github\.com/.*"]


class InlineSvg(SphinxPostTransform):
    """Inline SVG pictures so that they follow the page's light or dark theme."""

    default_priority = 5  # before Sphinx copies images
    formats = ("html",)

    def run(self, **_: object) -> None:
        for image in list(self.document.findall(nodes.image)):
            if image["uri"].endswith(".svg"):
                svg = (Path(self.env.srcdir) / image["uri"]).read_text(encoding="utf-8")
                label = escape(image["alt"])
                svg = svg.replace("<svg ", f'<svg role="img" aria-label="{label}" ', 1)
                image.replace_self(nodes.raw("", f'<div class="drawn">{svg}</div>', format="html"))


def _write_llms_files(app: Sphinx, error: Exception | None) -> None:
    if error is None and app.builder.format == "html":
        llms.write(Path(app.srcdir), Path(app.outdir), llms.order(app.env.toctree_includes))


def setup(app: Sphinx) -> None:
    app.connect("build-finished", _write_llms_files)
    app.add_post_transform(InlineSvg)
