"""Run the chart's pods as local processes, with secrets and volumes as directories and loopback addresses for names."""

import os
import re
import shlex
import signal
import sys
from pathlib import Path
from typing import Any

from chaos.harness.builds import tree_environ
from chaos.harness.cli import CommandResult, run
from chaos.harness.http import read_readiness
from chaos.harness.ports import free_addresses
from chaos.harness.processes import Program
from chaos.harness.waiting import eventually

NAMES = [f"runstate-{number}" for number in range(5)]
DOMAIN = "runstate-nodes.prod.svc"
OPERATOR_KEY = "rsop_of-the-tests-of-the-chart"
IMAGE_ENVIRON = {"RUNSTATE_NODE_DATA": "/var/lib/runstate/data", "RUNSTATE_NODE_LISTEN": "0.0.0.0:7070"}
WAIT_SECONDS = 120

Spec = dict[str, Any]


def environ_of(container: Spec, pod: str) -> dict[str, str]:
    """Return a container's environment variables, expanded as Kubernetes would expand them in this pod."""
    environ: dict[str, str] = {}
    for variable in container["env"]:
        value = variable.get("value", pod)
        assert "value" in variable or variable["valueFrom"]["fieldRef"]["fieldPath"] == "metadata.name"
        assert variable["name"] not in environ
        environ[variable["name"]] = re.sub(r"\$\((\w+)\)", lambda found: environ[found[1]], value)
    return environ


class Pods:
    """The pods of the release `runstate` in the namespace `prod`. Closing it kills them."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.programs: dict[str, Program] = {}
        self._specs: dict[str, Spec] = {}
        self._addresses = {pod: dict(zip((7070, 7080), free_addresses(2), strict=True)) for pod in NAMES}
        assert run(folder, "certs", "--dir", str(folder / "secrets/peers"), *NAMES).status == 0
        (folder / "secrets/operator").mkdir()
        (folder / "secrets/operator/operator.key").write_text(OPERATOR_KEY)

    def close(self) -> None:
        for pod in self.programs:
            self.stop(pod, signal.SIGKILL)

    def volume(self, pod: str) -> Path:
        return self.folder / pod

    def url(self, pod: str) -> str:
        return f"http://{self._addresses[pod][7070]}"

    def start(self, pod: str, spec: Spec) -> None:
        """Run the pod's init containers and then its node, in the background."""
        self.volume(pod).mkdir(exist_ok=True)
        commands = []
        for container in (*spec.get("initContainers", ()), *spec["containers"]):
            variables = [f"{name}={value}" for name, value in self._environ(container, pod).items()]
            arguments = [self._localize(argument, pod) for argument in container.get("args", ["node"])]
            commands.append(shlex.join(["env", *variables, sys.executable, "-m", "runstate_api.cli", *arguments]))
        script = " && ".join([*commands[:-1], f"exec {commands[-1]}"])
        log = self.folder / f"{pod}.log"
        self.programs[pod] = Program(pod, ["/bin/sh", "-c", script], log, environ=tree_environ(), group=True)
        self._specs[pod] = spec

    def stop(self, pod: str, number: signal.Signals = signal.SIGTERM) -> None:
        program = self.programs[pod]
        if program.alive:
            os.killpg(program.pid, number)  # an init container is a child of the shell
        program.wait(WAIT_SECONDS)

    def run_job(self, spec: Spec) -> CommandResult:
        (container,) = spec["containers"]
        return run(self.folder, *container["args"], environ=self._environ(container, NAMES[0]))

    def exec(self, pod: str, command: str) -> CommandResult:
        """Run a `runstate` command as `kubectl exec` would."""
        (container,) = self._specs[pod]["containers"]
        return run(self.folder, *self._localize(command, pod).split(), environ=self._environ(container, pod))

    def readiness(self, pod: str) -> dict[str, Any]:
        return read_readiness(self.url(pod), 2)

    def wait(self, pod: str, state: str = "ready") -> None:
        """Wait until the pod is "ready" or a "learner"."""
        eventually(
            lambda: self.readiness(pod).get(state), within_seconds=WAIT_SECONDS, what=self.programs[pod].log_tail
        )

    def wait_for_log(self, pod: str, text: str) -> None:
        program = self.programs[pod]
        eventually(lambda: text in program.output(), within_seconds=WAIT_SECONDS, what=program.log_tail)

    def _environ(self, container: Spec, pod: str) -> dict[str, str]:
        environ = IMAGE_ENVIRON | environ_of(container, pod)
        return {name: self._localize(value, pod) for name, value in environ.items()}

    def _localize(self, text: str, pod: str) -> str:
        text = text.replace("/etc/runstate", str(self.folder / "secrets"))
        text = text.replace("/var/lib/runstate", str(self.volume(pod)))
        text = re.sub(r"0\.0\.0\.0:(\d+)", lambda found: self._addresses[pod][int(found[1])], text)
        return re.sub(rf"(runstate-\d)\.{DOMAIN}:(\d+)", lambda found: self._addresses[found[1]][int(found[2])], text)
