"""Compile the type tests in `sdk/typescript/test/types` against the built declarations, as a strict consumer would."""

import json
import shutil
from pathlib import Path

import pytest

from chaos.harness.node_sdk import NAME, PACKAGE
from tests.typescript.tools import tsc


@pytest.mark.slow
def test_the_type_tests_compile_and_their_exports_can_be_declared(tmp_path: Path) -> None:
    # A copy, because tsc follows a link out of node_modules and may then name types that the package does not export.
    installed = tmp_path / "node_modules" / NAME
    shutil.copytree(PACKAGE / "dist", installed / "dist")
    shutil.copy(PACKAGE / "package.json", installed)
    files = [shutil.copy(file, tmp_path) for file in (PACKAGE / "test" / "types").glob("*.ts")]
    assert files
    options = {
        "strict": True,
        "exactOptionalPropertyTypes": True,
        "noEmit": True,
        "declaration": True,
        "skipLibCheck": True,
        "target": "ES2022",
        "lib": ["ES2022", "ESNext.Disposable", "ESNext.Temporal"],
        "module": "nodenext",
        "types": ["node"],
        "typeRoots": [str(PACKAGE / "node_modules" / "@types")],
    }
    (tmp_path / "package.json").write_text('{ "type": "module" }')
    (tmp_path / "tsconfig.json").write_text(json.dumps({"compilerOptions": options, "files": files}))
    tsc(tmp_path)
