"""The client reference renders Google-style docstrings as Markdown."""

import pytest

from ops.docgen.docstrings import to_markdown

DOCSTRING = """Run a function once
per run.

Args:
    name: The key prefix. Default: the
        function's name.
    max, per: The rate.
    **options: Client options.
Returns:
    The stored
    result.

Raises:
    OnceFailedError: Every attempt failed.

Example:
    @runstate.once
    def research(company: str) -> dict: ...

    research("acme")

Results are JSON.
"""
MARKDOWN = """\
Run a function once per run.

**Arguments:**

- `name`: The key prefix. Default: the function's name.
- `max`, `per`: The rate.
- `**options`: Client options.

**Returns:** The stored result.

**Raises:**

- `OnceFailedError`: Every attempt failed.

**Example:**

```python
@runstate.once
def research(company: str) -> dict: ...

research("acme")
```

Results are JSON.
"""


def test_renders_every_section() -> None:
    assert "\n".join(to_markdown(DOCSTRING)) == MARKDOWN


@pytest.mark.parametrize(
    ("docstring", "markdown"),
    [
        ("A.\n\nExample:\n    ```python\n    f()\n    ```", "A.\n\n**Example:**\n\n```python\nf()\n```\n"),
        ("A.\n\nExample:\n    Call it::\n\n        f()", "A.\n\n**Example:**\n\nCall it:\n\n```python\nf()\n```\n"),
        ("A.\n\nOne of:\n- first\n  item\n- second", "A.\n\nOne of:\n\n- first item\n- second\n"),
        ("A tree.\n\n    Base\n    └── Child\n\nEnd.", "A tree.\n\n```text\nBase\n└── Child\n```\n\nEnd.\n"),
        ("A lease. key: its name. token: its proof.", "A lease.\n\n- `key`: its name.\n- `token`: its proof.\n"),
        ("", ""),
    ],
)
def test_renders_code_and_lists(docstring: str, markdown: str) -> None:
    assert "\n".join(to_markdown(docstring)) == markdown
