"""Print a program as the handlers that a user would have written, for a person to read.

The source shows what the `interpreter` does, without its values and notes, and without the settings that all queues
share. Undefined helpers stand for effects, and those that end in `_step` are steps. Each agent is shown with its own
queue, although agents with equal options share one.
"""

import re
from textwrap import indent

from tests.generator.language.notation import defaults_of, options_of
from tests.generator.language.programs import walk

HEADERS = {
    "async": "",
    "threads": "# `pool` starts a thread for each call, in a copy of the caller's context.\n",
    "typescript": "# The worker is in TypeScript. This is the same program in async Python.\n",
}
QUEUES = {
    "keeping": ", pause_after=None",
    "pausing": ", pause_after=0.5",
    "shipped": "",
    "impatient": ", pause_after=0.5, outage_grace=0",
    "pooled": ", pause_after=0.5, thread_pools=True",
    "expiring": ", pause_after=0.5, ttl=1",
    "partitioned": ', pause_after=None, partition=request_of, per_partition=1, slots="agents"',
}
COMMENTED = ("takes", "turns", "is_doomed", "is_shared")  # the options that only a comment shows

# Templates are async Python, with one tab for each level. A field is an option of the node or a method of `_Node`.
# The first key that fits is used: a kind, and the value that one option must have. `mode` counts as an option.
TEMPLATES = {
    "effect": 'await effect_step("{id}")',
    "draft": 'await draft_step("{id}")',
    "paid": 'await paid_step("{id}")',
    "guarded-paid": 'await paid_step("{id}", catches=runstate.BudgetExceededError)',
    "flaky-effect": 'await flaky_step("{id}")  # raises OutageError the first time',
    "failing-effect": 'with suppress(EffectError):\n\tawait failing_step("{id}")',
    "model": 'await model("{id}")',
    "failing-model": 'await model("{id}")  # gets status 400\nawait effect_step("{id}.end")',
    "down-model": 'await model("{id}")  # gets status 503, and goes on',
    "flaky-model": 'await model("{id}")  # gets status 503 the first time, and goes on',
    "stream": 'await model("{id}", stream=True)',
    "cut-stream": "{open_stream}\n{end_stream}",
    "closed-stream": '{open_stream}\n\tawait model("{id}.check")\n{end_stream}',
    "checked-stream": '{open_stream}\n\tawait model("{id}.check")\n\tawait read_to_end(stream)\n{end_stream}',
    "tool-stream": "{open_stream}\n\t{tool_beside_stream}",
    "embedding": 'await embed("{id}")\nawait effect_step("{id}.end")',
    "plain": 'await unrecorded_read("{id}")',
    "once": 'await runstate.once(effect)("{id}")',
    "emit": 'await runstate.aemit("progress")  # {id}',
    "ask": 'await runstate.aask("{id}"{ask_options})',
    "approval": 'await runstate.areceive("approve-{id}")',
    "receive": 'await request_step("{id}")\nawait runstate.areceive("{id}")',
    "receive-any": 'await request_step("{id}")\nawait runstate.areceive_any(["idle", "{id}"], timeout="30d")',
    "timer closes=True": 'await runstate.areceive("{id}", timeout=2, close=True)  # nobody sends it',
    "sleep": 'await runstate.asleep("{id}", 0.3)',
    "take": 'await runstate.atake("calls")  # {id}',
    "timer": 'await runstate.areceive("{id}", timeout=2)  # nobody sends it',
    "delay varies=True": "await asyncio.sleep(random.uniform(0, 0.3))  # {id}",
    "delay is_first_only=True": 'if is_first_time("{id}"):\n\tawait asyncio.sleep(0.3)',
    "delay": "await asyncio.sleep(0.3)  # {id}",
    "raise": "{raise_in_outage}",
    "start-time": "choice = runstate.job_started_at()\n{commit}",
    "version": "if WORKER_VERSION == 2 and runstate.job_version() == 2:  # {id}\n\t{second}\nelse:\n\t{first}",
    "job-version": "choice = runstate.job_version()\n{commit}\nif choice == 1:\n\t{first}\nelse:\n\t{second}",
    "sequence": "{body}",
    "loop": "for _ in range(2):  # {id}\n\t{body}",
    "step": "@runstate.step{step_options}\nasync def {id}():\n\t{body}\nawait {id}()",
    "parallel is_unordered=True": "# A replay admits these branches in reverse, once the step after them has run.\n"
    '{parallel}\nawait joined_step("{id}")',
    "parallel": "{parallel}",
    "catch": "with suppress({caught}):\n\t{body}\n{commit}",
    "saga": 'try:\n\t{body}\nexcept ({caught}):\n\t{commit}\n\tif is_first_time("{id}"):\n\t\traise\nelse:\n\t{commit}',
    "clean-up when=except": 'try:\n\t{body}\nexcept ({caught}):\n\tawait effect_step("{id}.clean")\n\traise',
    "clean-up": 'try:\n\t{body}\nfinally:\n\tawait effect_step("{id}.clean")',
    "run is_keyless=True": 'with runstate.use(runstate.child("part")):  # {id}\n\t{body}',
    "run": 'with runstate.use(runstate.child("part", key="{id}")):\n\t{body}',
    "limited by=queue": "async def {id}():\n\t{body}\nawait runstate.acall_through(queue_with_one_slot, {id})",
    "limited by=quota": 'async with runstate.limit("calls"):  # {id}\n\t{body}',
    "limited": 'async with runstate.slots("one", max=1, timeout="10m"):  # {id}\n\t{body}',
    "child": 'await children.acall("{id}")',
    "gather": 'await children.agather(["{id}.a", "{id}.b"])',
    "call is_doomed=True": "with suppress(runstate.TaskFailedError):\n\tawait {agent}.acall(task)  # {id}",
    "call": "await {agent}.acall(task)  # {id}",
    "send": "{send}\n{body}",
    "retry": "@runstate.step\nasync def {id}():\n\ttry:\n\t\tawait {sent}_job.aresult()\n"
    "\texcept runstate.TaskFailedError:\n\t\tawait {sent}_job.aretry()\nawait {id}()",
    "sub-agents": "{gather}\n{commit}",
    "consultation": "{consult}\n{commit}",
    "timeout then=collect": "{send}\n{decide}\n{commit}\nawait {agent}_job.aresult()",
    "timeout": "{send}\n{decide}\n{commit}",
    "race then=collect-in-step": "{send}\n{decide}\n{commit}\nawait runstate.step(loser_job.aresult)()",
    "race then=cancel-job": "{send}\n{decide}\n{commit}\nawait runstate.step(loser_job.acancel)()",
    "race then=collect": "{send}\n{decide}\n{commit}\n{collect}",
    "race": "{send}\n{decide}\n{commit}",
    "own-timeout": "{decide}\n{commit}",
    "result": "{decide}\n{commit}",
    "tool": "{decide}\n{commit}",
}
# What `decide` runs, in a step if the node has `in_step`.
DECISIONS = {
    "own-timeout mode=threads": "def {id}_work():\n\t{body}\nwith suppress(TimeoutError):\n"
    "\tpool.submit({id}_work).result(timeout=1)",
    "own-timeout": "with suppress(TimeoutError):\n\tasync with asyncio.timeout(1):\n\t\t{body}",
    "tool": "with suppress(runstate.TaskFailedError):\n\t{body}",
    "result": "with suppress(runstate.TimeoutError, runstate.TaskFailedError):\n"
    "\tawait {sent}_job.aresult(timeout={seconds})",
    "timeout then=wait-on": "try:\n\tawait {agent}_job.aresult(timeout={seconds})\nexcept runstate.TimeoutError:\n"
    "\tawait {agent}_job.aresult()",
    "timeout": "with suppress(runstate.TimeoutError):\n\tawait {agent}_job.aresult(timeout={seconds})",
    "race then=cancel": "{race}\nloser.cancel()",
    "race then=collect-in-step": "{race}\nloser.cancel()",
    "race then=collect-first": "{race}\n{join_loser}",
    "race": "{race}",
}
COMMITS = {
    "step": 'await show_step("{id}")',
    "keyed-step": 'await runstate.step(show, name="show-" + choice)("{id}")',
    "wait": 'await runstate.areceive("approve-{id}")',
}
CONSULTATION = """\
async def {id}_delegate():
\t{gather}
\tawait own_job.asend("done-{id}", True)
async def {id}_answer():
\twhile (await runstate.areceive_any(["ask-{id}", "done-{id}"]))[0] == "ask-{id}":
\t\t{answer}
"""
ASK_LEAD = 'await lead_job.asend("ask-{id}", runstate.context().job_id)\nawait runstate.areceive("answer")\n'
# These turn the remaining async forms into synchronous ones.
SYNCHRONOUS = {
    r"\b(await|async) |\.acall\b": "",
    r"\.a(?=ask|call_through|cancel|emit|gather|receive|result|retry|send|sleep|take)": ".",
    r"asyncio\.sleep": "time.sleep",
}


def source_of(program, mode):
    """Return the source of a program's agents for a kind of worker. The root comes first."""
    leads = {child["id"]: node for node in walk(program) for child in node["children"]}
    agents = {node["id"]: _Node(node, mode) for node in walk(program) if node["kind"] == "agent"}
    text = "\n\n\n".join(agent.handler(leads.get(name)) for name, agent in agents.items())
    if mode == "threads":
        for pattern, replacement in SYNCHRONOUS.items():
            text = re.sub(pattern, replacement, text)
    return f"{HEADERS[mode]}{text.expandtabs(4)}\n"


def _keywords(**options):
    """Return the options that have a value, each after a comma."""
    return "".join(f", {name}={value}" for name, value in options.items() if value is not None and value is not False)


class _Node:
    """Prints one node. `sent` is the agent of the nearest `send` around it."""

    def __init__(self, node, mode, sent=None):
        self.node = node
        self.id = node["id"]
        self.has_threads = mode == "threads"
        self.agents = [child for child in node["children"] if child["kind"] == "agent"]
        self.options = defaults_of(node["kind"]) | node | {"mode": mode, "sent": sent}
        if self.agents:
            self.options |= {"agent": self.agents[0]["id"], "is_doomed": self.agents[0].get("is_doomed")}
        sent = self.options["agent"] if node["kind"] == "send" else sent
        self.children = [_Node(child, mode, sent) for child in node["children"] if child["kind"] != "agent"]

    def handler(self, lead):
        options = self.options
        keywords = QUEUES[options["queue"]]
        if options["streams"]:
            keywords += ', stream={"reasoning": True, "tools": ["look_up"]}'
            keywords += "" if "ttl" in keywords else ', keep_history="30d"'
        decorator = f'@runstate.agent("{self.id}"{keywords})'
        first = ASK_LEAD.format(id=lead["id"]) if lead and lead["kind"] == "consultation" else ""
        return self.add_comment(f"{decorator}\nasync def {self.id}(task):\n" + indent(first + self.body(), "\t"))

    def statements(self):
        text = self.add_comment(self.fill(self.choose(TEMPLATES)))
        if part := self.options["part"]:
            text = f'with runstate.part("{self.node["kind"]}"):  # {part}\n' + indent(text, "\t")
        if self.options["queued"]:
            text = f"async def {self.id}_queued():\n" + indent(text, "\t")
            text += f"\nawait runstate.acall_through(queue_without_job, {self.id}_queued)"
        return text

    def add_comment(self, text):
        comment = _keywords(**{name: value for name, value in options_of(self.node).items() if name in COMMENTED})
        first, newline, rest = text.partition("\n")
        return f"{first}{comment if '#' in first else comment.replace(',', '  #', 1)}{newline}{rest}"

    def choose(self, templates):
        for key, template in templates.items():
            kind, _, condition = key.partition(" ")
            option, _, value = condition.partition("=")
            if kind == self.node["kind"] and (not option or str(self.options[option]) == value):
                return template
        raise ValueError(f"no template prints a node of the kind {self.node['kind']!r}")

    def fill(self, template):
        def replace(match):
            value = self.options[match[2]] if match[2] in self.options else getattr(self, match[2])()
            return indent(str(value), match[1])

        return re.sub(r"(\t*)\{(\w+)\}", replace, template)

    def spawn(self, call):
        """Return the expression that runs a call in another thread. A task needs only the call."""
        if not self.has_threads:
            return call
        return f"pool.submit({call.removesuffix('()')})" if call.endswith("()") else f"pool.submit(lambda: {call})"

    def join(self, calls, *, is_group=False, settles=False):
        branches = list(map(self.spawn, calls))
        listed = ", ".join(branches)
        if self.has_threads:
            until = "" if is_group or settles else ", return_when=FIRST_EXCEPTION"
            return f"raise_first_error(wait([{listed}]{until}))  # {self.id}"
        if is_group:
            tasks = "".join(f"\n\tgroup.create_task({branch})" for branch in branches)
            return f"async with asyncio.TaskGroup() as group:  # {self.id}, whose first error is unwrapped{tasks}"
        if settles:
            return f"raise_first_error(await asyncio.gather({listed}, return_exceptions=True))  # {self.id}"
        return f"await asyncio.gather({listed})  # {self.id}"

    # ------------------------------------------------------------------ the fields of templates

    def body(self):
        return "\n".join(child.statements() for child in self.children) or "pass"

    def first(self):
        return self.children[0].statements()

    def second(self):
        return self.children[1].statements()

    def parallel(self):
        definitions = ""
        calls = []
        for child in self.children:
            text = child.statements()
            # One call needs no function, even if the definition of its step precedes it.
            if match := re.fullmatch(r"((?:(?:@|async def |\t).*\n)*)await ([^#\n]*)", text):
                definitions += match[1]
                calls.append(match[2])
            else:
                definitions += f"async def {child.id}_branch():\n" + indent(text, "\t") + "\n"
                calls.append(f"{child.id}_branch()")
        return definitions + (self.limit if self.options["permits"] else self.join_branches)(calls)

    def join_branches(self, calls):
        return self.join(calls, is_group=self.options["is_group"], settles=self.options["settles"])

    def limit(self, calls):
        permits = self.options["permits"]
        if not self.has_threads:
            held = [f"holding({self.id}_permits, {call})" for call in calls]
            return f"{self.id}_permits = asyncio.Semaphore({permits})\n{self.join_branches(held)}"
        works = f"[{', '.join(f'lambda: {call}' for call in calls)}]"
        join = f"list({self.id}_pool.map(operator.call, {works}))"
        if self.options["is_group"] or self.options["settles"]:
            join = f"raise_first_error([{self.id}_pool.submit(work) for work in {works}])"
        return f"with ThreadPoolExecutor({permits}) as {self.id}_pool:\n\t{join}"

    def decide(self):
        text = self.fill(self.choose(DECISIONS))
        if not self.options["in_step"]:
            return text
        return f"@runstate.step\nasync def {self.id}():\n" + indent(text, "\t") + f"\nawait {self.id}()"

    def commit(self):
        return self.fill(COMMITS[self.options["follow"]])

    def caught(self):
        return "OutageError, runstate.NonRetryableError, runstate.TaskFailedError"

    def step_options(self):
        identity = self.options["identity"]
        keywords = _keywords(
            attempts=self.options["attempts"] > 1 and self.options["attempts"],
            stream=self.options["is_hidden"] and "False",
            key=identity == "key" and "without_changing_argument",
            ignore=identity == "ignore" and '"changing_argument"',
        )
        return keywords and f"({keywords.removeprefix(', ')})"

    def ask_options(self):
        notify = self.options["notify"]
        return _keywords(timeout=self.options["seconds"], notify=notify and notify.replace("-", "_"))

    def open_stream(self):
        return f'async with open_stream("{self.id}") as stream:\n\tawait read_first_piece(stream)'

    def tool_beside_stream(self):
        return self.join(["read_to_end(stream)", f'effect_step("{self.id}.end")'], is_group=True)

    def end_stream(self):
        return f'await effect_step("{self.id}.end")'

    def raise_in_outage(self):
        outage = self.options["outage"]
        if isinstance(outage, int):
            condition = f'runstate.context().attempt <= {outage} and not has_passed("{self.id}")'
        elif outage in ("once", "later"):
            condition = f'is_first_time("{self.id}")'
        else:
            condition = f'is_down_for_good("{self.id}")' if outage == "permanent" else f'not is_repaired("{self.id}")'
        error = "runstate.NonRetryableError" if outage in ("fatal", "permanent") else "OutageError"
        error = "ErrorListedInNonRetryable" if outage == "listed" else error
        return f"if {condition}:\n\traise {'runstate.RetryLater(1)' if outage == 'later' else error}"

    def send(self):
        return "\n".join(f"{agent['id']}_job = await {agent['id']}.asend(task)" for agent in self.agents)

    def race(self):
        calls = [f"{agent['id']}_job.aresult()" for agent in self.agents]
        waits = ", ".join(self.spawn(call) if self.has_threads else f"asyncio.create_task({call})" for call in calls)
        first = "await asyncio.wait(waits, return_when=FIRST_COMPLETED)"
        if self.has_threads:
            first = "next(as_completed(waits))"
        return f"waits = [{waits}]\nwinner, loser = rank({first})\nwinner.result()"

    def join_loser(self):
        return "loser.result()" if self.has_threads else "await loser"

    def collect(self):
        return "await loser_job.aresult()" if self.options["in_step"] else self.join_loser()

    def gather(self):
        options = self.options
        judge = {"plain": "accept_all_but", "step": "judge_in_step_all_but"}.get(options["accept"])
        keywords = _keywords(
            need=options["need"] or (bool(options["needs_all"] or judge) and '"all"'),
            accept=judge and f"{judge}({', '.join(options['rejected'])})",
            timeout=options["seconds"],
            return_exceptions=options["returns_errors"],
            name=options["is_named"] and f'"{self.id}"',
            progress=options.get("has_progress") and "show_progress",
        )
        caught = "runstate.TimeoutError" + (", runstate.TaskFailedError" if options["catches"] else "")
        inputs = ", ".join(f"task_for({agent['id']})" for agent in self.agents)
        return f"with suppress({caught}):\n\tawait {options['agent']}.agather([{inputs}]{keywords})"

    def consult(self):
        return self.fill(CONSULTATION) + self.join([f"{self.id}_delegate()", f"{self.id}_answer()"])

    def answer(self):
        lines = [self.raise_in_outage()] if self.options["outage"] else []
        lines += [self.fill(TEMPLATES["ask"])] if self.options["escalates"] else []
        return "\n".join([*lines, 'await asking_job.asend("answer", "yes")'])
