"""Both SDKs read each other's values from a directory, and the example's store for S3 works with a real server."""

import json
import os
import shutil
import tempfile
from pathlib import Path

import pytest

import runstate
import runstate.testing
from chaos.harness import node_sdk
from chaos.harness.builds import ROOT
from chaos.harness.ports import HOST, PortBlock
from chaos.harness.processes import Program
from tests.integration.support.doc_examples import Block, compile_typescript, reader, run
from tests.sdk.support.pythons import SDK
from tests.sdk.support.workers import serving

pytestmark = pytest.mark.slow

# It sends values to a Python agent, and serves one that Python sends values to.
PEER = """import assert from 'node:assert/strict';
import runstate, { receive, step } from 'runstate-cluster-sdk';

const large = (name) => ({ name, id: 2n ** 63n, text: 'Grüße 😀\\u2028\\n'.repeat(10_000) });
const shared = runstate.once((_) => large('node once'), { name: 'shared' });
assert.deepEqual([await shared(1), await shared(2)], [large('python once'), large('node once')]);

const job = await runstate.agent('python').send(large('node input'));
await job.send('chat', large('node message'));
assert.deepEqual(await job.result(), ['node input', 'python step', 'node message'].map(large));
assert.deepEqual((await job.steps({ content: true }))[0].content.result, large('python step'));

const render = step(large, { name: 'render' });
const handler = async (input) => [input, await render('node step'), await receive('chat')];
const agent = runstate.agent('node', handler, { keepHistory: '1h' });
const stop = new AbortController();
const worker = runstate.serve({ signal: stop.signal });
await agent.job(process.env.JOB).result();
stop.abort();
await worker;
"""

S3_USER = """import assert from 'node:assert/strict';
import { setTimeout as sleep } from 'node:timers/promises';
import { CreateBucketCommand, DeleteObjectCommand, ListObjectsV2Command, S3Client } from '@aws-sdk/client-s3';
import runstate, { receive, step } from 'runstate-cluster-sdk';
import './store.js';

const s3 = new S3Client({});
const Bucket = 'my-bucket';
for (let tries = 1; ; tries++) {
  try {
    await s3.send(new CreateBucketCommand({ Bucket }));
    break;
  } catch (error) {
    if (tries === 300) throw error;
    await sleep(200); // the server is still starting
  }
}

const text = 'Grüße 😀 '.repeat(160_000);
const render = step(async (input: string) => `${input}!`, { name: 'render' });
const agent = runstate.agent('pages', async (input: string) => [await render(input), await receive('chat')]);
const job = await agent.send(text);
await job.send('chat', `${text}?`);
const stop = new AbortController();
const worker = runstate.serve({ signal: stop.signal, checkReplay: true });
assert.deepEqual(await job.result(), [`${text}!`, `${text}?`]);
stop.abort();
await worker;

const { Contents = [] } = await s3.send(new ListObjectsV2Command({ Bucket }));
assert.equal(Contents.length, 4);
for (const { Key } of Contents) {
  assert.match(Key!, /^runstate\\/[0-9a-f]{64}\\.json$/);
  await s3.send(new DeleteObjectCommand({ Bucket, Key }));
}
await assert.rejects(job.result(), { name: 'NotFoundError' });
"""


def large(name):
    return {"name": name, "id": 2**63, "text": "Grüße 😀\u2028\n" * 10_000}


def test_each_sdk_reads_the_values_of_the_other(tmp_path):
    peer = Block("ts", PEER)
    (node_sdk.prepare_project(tmp_path) / peer.file).with_suffix(".js").write_text(PEER, encoding="utf-8")
    render = runstate.step(large)
    with runstate.testing.server() as server:
        client = server.client(run="default", payload_store=tmp_path / "store")
        client.agent(
            "python", lambda input: [input, render("python step"), runstate.receive("chat")], keep_history="1h"
        )
        shared = client.once(lambda _: large("python once"), name="shared")
        shared(1)
        job = client.agent("node").send(large("python input"))
        job.send("chat", large("python message"))
        environ = {**reader(server.environ(), "default"), "RUNSTATE_PAYLOAD_STORE": f"file://{tmp_path}/store"}
        with serving(client):
            run([peer], {**environ, "JOB": job.id}, tmp_path)
        assert job.result() == [large("python input"), large("node step"), large("python message")]
        assert job.steps(content=True)[0].content.result == large("node step")
        assert shared(2) == large("node once")


@pytest.fixture
def s3_environ():
    """Start SeaweedFS on loopback, and return the variables with which the AWS client uses nothing else."""
    weed = shutil.which("weed", path=f"{ROOT}/build/seaweedfs/bin{os.pathsep}{os.environ['PATH']}")
    if weed is None:
        pytest.skip("SeaweedFS is not installed; `.ci/run --full` installs it")
    # The path of `tmp_path` can be too long for a Unix socket.
    with PortBlock() as block, tempfile.TemporaryDirectory() as folder:
        keys = [{"accessKey": "test", "secretKey": "test"}]
        identity = {"name": "test", "credentials": keys, "actions": ["Admin", "Read", "Write", "List"]}
        Path(folder, "s3.json").write_text(json.dumps({"identities": [identity]}))
        names = [f"{part}.port{kind}" for part in ("s3", "master", "volume", "filer") for kind in ("", ".grpc")]
        flags = {
            **dict(zip(names, block.ports, strict=False)),
            "dir": folder,
            "ip": HOST,
            "ip.bind": HOST,
            "filer.localSocket": f"{folder}/filer.sock",
            "master.peers": "none",
            "master.telemetry": "false",
            "master.volumeSizeLimitMB": 64,
            "s3": "true",
            "s3.config": f"{folder}/s3.json",
            "s3.localSocket": f"{folder}/s3.sock",
            "s3.port.iceberg": 0,
            "volume.max": 32,
            "volume.minFreeSpace": "64MiB",
        }
        command = [weed, f"-logdir={folder}", "server", *(f"-{name}={value}" for name, value in flags.items())]
        server = Program("seaweedfs", command, Path(folder, "log"), environ={"HOME": folder})
        try:
            yield {
                "AWS_ACCESS_KEY_ID": "test",
                "AWS_SECRET_ACCESS_KEY": "test",
                "AWS_REGION": "us-east-1",
                "AWS_ENDPOINT_URL": f"http://{HOST}:{block.ports[0]}",
                "AWS_EC2_METADATA_DISABLED": "true",
                "AWS_CONFIG_FILE": os.devnull,
                "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
                "AWS_SDK_JS_NODE_VERSION_SUPPORT_WARNING_DISABLED": "true",
            }
        finally:
            server.kill()
            for part in ("s3", "master", "volume", "filer"):  # no flag moves these sockets
                Path(f"/tmp/seaweedfs-{part}-grpc-{flags[f'{part}.port.grpc']}.sock").unlink(missing_ok=True)


def test_the_recipe_for_s3_stores_an_agents_values_and_reports_a_missing_one(tmp_path, s3_environ):
    recipe = Block("ts", "// store.ts\n" + (SDK / "examples/recipes/s3-store.ts").read_text(encoding="utf-8"))
    user = Block("ts", S3_USER)
    (tmp_path / "node_modules").mkdir()
    (tmp_path / "node_modules/@aws-sdk").symlink_to(node_sdk.PACKAGE / "node_modules/@aws-sdk")
    compile_typescript({"example": [recipe, user]}, tmp_path)
    with runstate.testing.server() as server:
        own = {
            name: value for name, value in reader(server.environ(), "default").items() if not name.startswith("AWS_")
        }
        run([user], own | s3_environ, tmp_path / "example")
