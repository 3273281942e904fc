"""Jobs that wait for the results of the jobs that they depend on. See ops/docs/recipes.md."""

from dataclasses import dataclass
from threading import Thread

import runstate


@dataclass
class Task:
    name: str
    after: list[str]  # the IDs of the jobs that it depends on


@runstate.agent("builds")
def build(task: Task) -> str:
    inputs = [build.job(job_id).result() for job_id in task.after]
    return f"{task.name}({', '.join(inputs)})"


schema = build.send(Task("schema", after=[]))
parts = [build.send(Task(name, after=[schema.id])) for name in ("api", "page")]
release = build.send(Task("release", after=[part.id for part in parts]))

Thread(target=runstate.serve).start()
print(release.result())
runstate.finish()
