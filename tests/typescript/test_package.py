"""Pack the TypeScript SDK from the tracked files, and use the tarball in an empty project."""

import json
import os
import shutil
import subprocess
import tarfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import runstate.testing
from chaos.harness.node_sdk import NAME, PACKAGE, npm
from runstate.version import __version__
from tests.typescript.tools import TOOLS, run, tsc

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

# The claim outlives the blocked event loop only if the renewal thread works.
SMOKE = """
async function main() {
  const run = await new Runstate().scopes.create();
  const rival = new Runstate().scope(run.id).claim('company:acme');
  const lease = await run.claim('company:acme').acquire({ leaseSeconds: 2 });
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 3000);
  lease.throwIfLost();
  console.log((await rival.tryAcquire()).kind);
  await lease.release();
}
main();
"""

# The request's job has a trace context, which its handler must pass on to the step.
RELAY = """
import runstate from 'runstate-cluster-sdk';
const { RUNSTATE_ENDPOINTS: url, RUNSTATE_SPACE_ID: space, RUNSTATE_API_KEY: key } = process.env;
const post = async (path, body) => {
  const init = { method: 'POST', headers: { authorization: `Bearer ${key}` }, body: JSON.stringify(body) };
  return (await fetch(`${url}/v1/spaces/${space}${path}`, init)).json();
};
const scopeId = await runstate.runId();
const [requests, steps] = [await runstate.mailboxes.ensure('requests'), await runstate.mailboxes.ensure('steps')];
await post('/tasks', { scopeId, mailboxId: requests.id, taskKey: 'a', input: 1, traceparent: process.argv[1] });
const stop = new AbortController();
runstate.queue('requests', () => runstate.queue('steps').send(1).then(() => stop.abort()));
await runstate.serve({ signal: stop.signal });
const step = await post('/tasks/admit', { scopeId, mailboxId: steps.id, holder: 'test', holderSession: 'test' });
console.log(step.traceparent ?? step);
"""

CONSUMER = """
import runstate, { Runstate, RunstateError, once } from 'runstate-cluster-sdk';

const research = once(async (company: string, depth: number) => ({ company, depth }), { name: 'research' });
const search = runstate.limit('search', (query: string) => [query], { max: 60, per: '1m' });

export async function main(): Promise<string[]> {
  const run = await new Runstate().scopes.create();
  try {
    const report = await run.claim('company:acme').run(() => research('acme', 2));
    // @ts-expect-error: the wrapper keeps the argument types
    await research(2, 'acme');
    return await search(report.company);
  } catch (error) {
    return error instanceof RunstateError ? [error.message] : [];
  }
}
"""


@pytest.fixture(scope="module")
def tarball(tmp_path_factory: pytest.TempPathFactory) -> Path:
    source = tmp_path_factory.mktemp("source")
    for name in run("git", "ls-files", cwd=PACKAGE).splitlines():
        (source / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(PACKAGE / name, source / name)
    (source / "node_modules").symlink_to(PACKAGE / "node_modules")
    npm("pack", cwd=source)
    return source / f"{NAME}-{__version__}.tgz"


@pytest.fixture(scope="module")
def project(tarball: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A project that has only the tarball installed."""
    project = tmp_path_factory.mktemp("project")
    (project / "package.json").write_text('{ "private": true }')
    npm("install", "--offline", "--cache", str(tmp_path_factory.mktemp("cache")), str(tarball), cwd=project)
    return project


@pytest.fixture(scope="module")
def programs(project: Path, tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    """The smoke program with `import`, `require` and the CommonJS copy, and as two bundles without node_modules."""
    imports, requires = project / "import.mjs", project / "require.cjs"
    imports.write_text(f"import {{ Runstate }} from '{NAME}';{SMOKE}")
    requires.write_text(f"const {{ Runstate }} = require('{NAME}');{SMOKE}")
    copy = project / "copy.cjs"
    copy.write_text(f"const {{ Runstate }} = require('./node_modules/{NAME}/dist/index.cjs');{SMOKE}")
    alone = tmp_path_factory.mktemp("bundles")
    assert not any((parent / "node_modules" / NAME).exists() for parent in alone.parents)
    bundles = {"esm": alone / "bundle.mjs", "cjs": alone / "bundle.cjs"}
    for kind, bundle in bundles.items():
        options = ["--bundle", "--minify", "--platform=node", f"--format={kind}", f"--outfile={bundle}"]
        run(TOOLS / "esbuild", imports, *options, cwd=project)
    return [imports, requires, copy, *bundles.values()]


def test_the_tarball_has_the_compiled_modules_and_nothing_else(tarball: Path) -> None:
    source = tarball.parent / "src"
    compiled = set[str]()
    for path in source.rglob("*.ts"):
        module = f"dist/{path.relative_to(source)}".removesuffix(".ts")
        # A declaration file in src/ describes a module that the build generates.
        compiled |= {f"{module.removesuffix('.d')}.js"} if module.endswith(".d") else {f"{module}.js", f"{module}.d.ts"}
    for path in source.rglob("*.cts"):
        compiled |= {f"dist/{path.relative_to(source).with_suffix(suffix)}" for suffix in (".cjs", ".d.cts")}
    with tarfile.open(tarball) as archive:
        names = {name.removeprefix("package/") for name in archive.getnames()}
    assert names == compiled | {"dist/index.cjs", "dist/runstate.js", "LICENSE", "README.md", "package.json"}


def test_the_package_has_no_runtime_dependencies(project: Path) -> None:
    manifest = json.loads((project / "node_modules" / NAME / "package.json").read_text())
    assert [key for key in manifest if key.lower().endswith("dependencies")] == ["peerDependencies", "devDependencies"]
    assert manifest["peerDependenciesMeta"] == {name: {"optional": True} for name in manifest["peerDependencies"]}


def test_meter_with_a_budget_reports_the_missing_prices_package(project: Path) -> None:
    call = f"new (require('{NAME}').Meter)('openai', {{ budget: 5 }}).call('gpt-4o', Number, {{ inputTokens: 1 }})"
    printed = run("node", "--eval", f"{call}.catch((error) => console.log(error.message))", cwd=project)
    assert printed.endswith("or install @pydantic/genai-prices.\n")


def test_worker_without_opentelemetry_passes_a_trace_on(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    context = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"
    with runstate.testing.server() as server:
        for name, value in server.environ().items():
            monkeypatch.setenv(name, value)
        assert run("node", "--input-type=module", "--eval", RELAY, context, cwd=project) == f"{context}\n"


def test_require_gets_the_es_module_unless_the_loader_cannot_load_one(project: Path) -> None:
    compare = f"import('{NAME}').then((module) => console.log(module.Runstate === require('{NAME}').Runstate))"
    assert run("node", "--eval", compare, cwd=project) == "true\n"
    resolved = run("node", "--no-experimental-require-module", "--print", f"require.resolve('{NAME}')", cwd=project)
    assert resolved.endswith("index.cjs\n")


def test_every_module_format_renews_leases_while_the_event_loop_is_blocked(programs: list[Path]) -> None:
    clean = {name: value for name, value in os.environ.items() if not name.startswith(("NODE_", "RUNSTATE_"))}
    with runstate.testing.server() as server, ThreadPoolExecutor(len(programs)) as pool:

        def outcome(program: Path) -> tuple[int, str, str]:
            environ = clean | server.environ()
            done = subprocess.run(
                ["node", program], cwd=program.parent, env=environ, capture_output=True, text=True, timeout=60
            )
            return done.returncode, done.stdout, done.stderr

        outcomes = dict(zip((program.name for program in programs), pool.map(outcome, programs), strict=True))
    assert outcomes == {program.name: (0, "busy\n", "") for program in programs}


@pytest.mark.parametrize(
    ("files", "module", "resolution"),
    [(["main.mts", "main.cts"], "nodenext", "nodenext"), (["main.ts"], "esnext", "bundler")],
    ids=["nodenext", "bundler"],
)
def test_a_strict_consumer_compiles(project: Path, files: list[str], module: str, resolution: str) -> None:
    options = {
        "strict": True,
        "skipLibCheck": False,
        "skipDefaultLibCheck": True,  # TypeScript's own declarations
        "noEmit": True,
        "target": "ES2022",
        "lib": ["ES2022"],
        "module": module,
        "moduleResolution": resolution,
        "types": ["node"],
        "typeRoots": [str(PACKAGE / "node_modules" / "@types")],
    }
    for file in files:
        (project / file).write_text(CONSUMER)
    (project / "tsconfig.json").write_text(json.dumps({"compilerOptions": options, "files": files}))
    tsc(project)
