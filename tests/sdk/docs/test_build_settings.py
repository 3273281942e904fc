"""The image and the Kubernetes Job of `versions.md` set the variables that the SDK reads."""

import re
from string import Template

import yaml

import runstate
from ops.docgen.pages import DOCS
from tests.integration.support.doc_examples import blocks

SHOWN = {block.language: block.text for block in blocks(DOCS / "versions.md")}


def test_the_job_starts_a_worker_for_the_leftovers_of_its_image(monkeypatch):
    [container] = yaml.safe_load(SHOWN["yaml"])["spec"]["template"]["spec"]["containers"]
    tag = container["image"].rpartition(":")[2]
    argument, name, value = re.fullmatch(r"ARG (\w+)\nENV (\w+)=(\S+)\n", SHOWN["dockerfile"]).groups()
    monkeypatch.setenv(name, Template(value).substitute({argument: tag}))
    for variable in container["env"]:
        monkeypatch.setenv(variable["name"], variable["value"])
    config = runstate.resolve_config(api_key="key", space_id="space")
    assert (config.build, config.leftovers) == (tag, True)
