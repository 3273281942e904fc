"""Types that openapi-typescript generates from the whole OpenAPI document, with its default options, are usable."""

import json
from pathlib import Path

import pytest

from ops.docgen.http_reference import openapi_document
from tests.typescript.tools import TOOLS, run, tsc

PROGRAM = """
import type { components, operations } from './api.js';

type Schemas = components['schemas'];
type Responses<Name extends keyof operations> = operations[Name]['responses'];

// Fields with defaults are optional, in nested objects too.
export const held: Schemas['ClaimsAcquireRequest'] = { key: 'acme', scopeId: 'scp_1', holder: 'a', holderSession: 'b' };
export const requirements: Schemas['Requirements'] = { pools: [{ name: 'browser' }] };
// @ts-expect-error: other fields are still required
export const incomplete: Schemas['ClaimsAcquireRequest'] = { key: 'acme' };

export const error: Schemas['Error'] = {
  error: { code: 'CLAIM_HELD', message: 'the claim is held', requestId: 'req_1', details: { holder: 'worker-1' } },
};
export const conflict: Responses<'claims.acquire'>[409]['content']['application/json'] = {
  error: { ...error.error, code: 'CLAIM_HELD' },
};
export const task: Schemas['TasksSubmitRequest'] = {
  scopeId: 'scp_1',
  mailboxId: 'mbx_1',
  taskKey: 'acme',
  input: { pages: [1, 2] },
};

export const runId = (created: Responses<'runs.join'>[201]): string => created.content['application/json'].id;
export const level = (created: Responses<'runs.join'>[201]): string | undefined => created.headers['X-Feature-Level'];
"""


@pytest.mark.slow
def test_a_program_compiles_against_the_generated_types(tmp_path: Path) -> None:
    document, types, program = tmp_path / "openapi.json", tmp_path / "api.d.ts", tmp_path / "program.ts"
    document.write_text(json.dumps(openapi_document()))
    program.write_text(PROGRAM)
    options = {"strict": True, "skipDefaultLibCheck": True, "noEmit": True, "lib": ["ES2022"], "types": []}
    (tmp_path / "tsconfig.json").write_text(json.dumps({"compilerOptions": options}))
    run(TOOLS / "openapi-typescript", document, "--output", types, cwd=tmp_path)
    tsc(tmp_path)
    # This is the type of an object that can have no properties. The first two are always generated.
    empty = [line.split()[:3] for line in types.read_text().splitlines() if "Record<string, never>" in line]
    assert empty == [["export", "type", "webhooks"], ["export", "type", "$defs"]]
