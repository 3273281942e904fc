"""The structure of the TypeScript SDK's imports. ESLint checks its layers."""

import re
from graphlib import TopologicalSorter

from chaos.harness.node_sdk import PACKAGE

RELATIVE_IMPORT = re.compile(r"(?:from |import ?\(?)'(\.[^']*)\.js'")


def test_modules_have_no_import_cycle_even_through_types():
    imports = {
        path: {(path.parent / f"{name}.ts").resolve() for name in RELATIVE_IMPORT.findall(path.read_text())}
        for path in (PACKAGE / "src").rglob("*.ts")
    }
    assert PACKAGE / "src/errors.ts" in imports[PACKAGE / "src/index.ts"]
    TopologicalSorter(imports).prepare()  # raises CycleError with the cycle's files
