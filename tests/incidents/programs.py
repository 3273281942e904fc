"""The programs of the incident suite, with sync and async handlers. incident-worker.js has the TypeScript versions.

Each function defines its inner queues, and returns the handler of a request. `app.ask(step, *inputs)` is a paid step,
`app.once` the same under `once`, and `app.once_limited` one that sets its own `attempts`. `app.once_agent` calls
through an endpoint, and returns a partial answer if that refuses.

The request of `durable` is a durable job. `app.stream` is a streamed model call, and `app.step(name)` is a step with a
side effect, which then asks the model, or calls the function that it is given.

So is that of `waiting`, whose parallel steps each send an approver a link with `app.email`, and wait for the answer.
Version 2 edits its prompt, and version 3 undoes that. `app.version` is the worker's version, and the code of version 1
has no branch. The approver "audit" gets a question from `runstate.ask` instead, whose link `app.link` sends.

Both also run under `runstate.agent`. In `team`, the request and the jobs that it gathers are agents with the defaults.

So they are in `asking`, where a sub-agent asks in its handler, and then its lead in a step. `app.notify(name)` returns
a `notify` that has the model write a mail about the question's ID, and then sends the link.

The request of `large` is an agent, whose step's result and message have so much `PADDING` that they need the store.
It then reads its follow-ups, and closes their topic. It offers itself one before that, and one too late.

`app.tool` is a paid call without a meter, so it can end while the cluster is away. The programs `tool`, `once_tool` and
`step_tool` make it in a plain job, under `once` and in a durable step.
"""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from functools import partial

import runstate

# The seconds that it takes to prepare each approver's question. Finance is asked after the wait for legal has begun.
APPROVERS = {"legal": 0, "finance": 0.3, "audit": 0.1}
PADDING = "é" * 50_000


def by_text(job):
    return job[1]


def prompt(app, question):
    return f"{question} briefly" if app.version >= 2 and runstate.job_version() == 2 else question


def started_at():
    """As a step's argument, it makes the job diverge if an incident changes it."""
    return runstate.job_started_at().isoformat()


def own_job(app):
    return app.rs.queue("requests").job(runstate.context().job_id)


class Sync:
    @staticmethod
    def steps(app):
        return lambda question: app.once("review", app.once_limited("draft", app.once("plan", question)))

    @staticmethod
    def cache(app):
        fetch = app.rs.run("cache").once(app.ask, name="fetch", ttl="1d")
        return lambda question: app.once("write", question, fetch("fetch", "tides"))

    @staticmethod
    def gather(app):
        read = app.queue("steps", lambda job: app.ask(*job), partition=by_text, per_partition=2)

        def request(question):
            plan = app.once("plan", question)
            return app.once("write", *read.gather([[topic, plan] for topic in "abc"], name="notes", need=3))

        return request

    @staticmethod
    def nested(app):
        def section(job):
            outline = app.once_limited(*job)
            pages = [[job[0] + number, outline] for number in "12"]
            return " ".join(read.gather(pages, name=f"pages:{runstate.context().key}", need=2))

        sections = app.queue("steps", section)
        read = app.queue("pages", lambda job: app.ask(*job), partition=by_text, per_partition=1)

        def request(question):
            return app.once("write", *sections.gather([[name, question] for name in "xy"], name="sections", need=2))

        return request

    @staticmethod
    def call(app):
        look_up = app.queue("steps", lambda plan: app.once_limited("lookup", plan))
        return lambda question: app.once("write", look_up(app.once("plan", question)))

    @staticmethod
    def agent(app):
        return lambda question: app.once("write", app.once_agent("research", question))

    @staticmethod
    def approval(app):
        def request(question):
            draft = app.once("draft", question)
            if not app.is_approved(question):
                raise runstate.RetryLater("3d")
            return app.once("publish", draft)

        return request

    @staticmethod
    def durable(app):
        def research(plan):
            with ThreadPoolExecutor() as threads:
                notes = [threads.submit(copy_context().run, app.step(topic), plan) for topic in "ab"]
            return " ".join(note.result() for note in notes)

        read = app.queue("steps", lambda job: app.ask(*job))

        def request(question):
            notes = app.step("research", research)(app.ask("plan", question))
            _, answer = runstate.receive_any(["rejection", "approval"])
            facts = read(["lookup", answer])
            pages = read.gather([[page, facts] for page in "xy"], need=2)
            return app.step("publish", lambda text: text)(app.stream("write", notes, *pages))

        return request

    @staticmethod
    def waiting(app):
        @runstate.step
        def consult(approver, since):
            time.sleep(APPROVERS[approver])
            if approver == "audit":
                runstate.ask(since, notify=app.link)
            else:
                app.step(f"email-{approver}", app.email)(approver)
                runstate.receive(approver)

        look_up = app.queue("steps", lambda draft: app.ask("lookup", draft))

        def request(question):
            facts = look_up(app.ask("draft", prompt(app, question)))
            with ThreadPoolExecutor() as threads:
                answers = [threads.submit(consult, approver, started_at()) for approver in APPROVERS]
            for answer in answers:
                answer.result()
            return app.step("publish")(facts)

        return request

    @staticmethod
    def team(app):
        researchers = app.agent("steps", lambda job: app.step(job[0])(job[1]))

        def request(question):
            plan = app.ask("plan", question)
            return app.stream("write", *researchers.gather([[topic, plan] for topic in "ab"]))

        return request

    @staticmethod
    def asking(app):
        checkers = app.agent("steps", lambda plan: app.ask("check", runstate.ask(plan, notify=app.notify("mail"))))
        confirm = app.step("confirm", lambda text: runstate.ask(text, timeout="30d", notify=app.notify("remind")))
        return lambda question: app.ask("write", confirm(*checkers.gather([app.ask("plan", question)])))

    @staticmethod
    def large(app):
        capture = app.step("capture", lambda question: app.ask("capture", question) + PADDING)

        def request(question):
            job = own_job(app)
            assert job.offer("follow-up", "kindly")
            texts = [capture(question), runstate.receive("document")]
            while follow_up := runstate.receive("follow-up", timeout=0, close=True):
                texts.append(follow_up)
            assert not job.offer("follow-up", "too late")
            return app.ask("write", *(text.removesuffix(PADDING) for text in texts))

        return request

    @staticmethod
    def tool(app):
        return partial(app.tool, "search")

    @staticmethod
    def once_tool(app):
        return app.rs.once(partial(app.tool, "search"), name="search")

    @staticmethod
    def step_tool(app):
        return app.step("search", partial(app.tool, "search"))


class Async:
    @staticmethod
    def steps(app):
        async def request(question):
            draft = await app.once_limited("draft", await app.once("plan", question))
            async with asyncio.TaskGroup() as group:  # its errors arrive in an ExceptionGroup
                review = group.create_task(app.once("review", draft))
            return review.result()

        return request

    @staticmethod
    def cache(app):
        fetch = app.rs.run("cache").once(app.ask, name="fetch", ttl="1d")

        async def request(question):
            return await app.once("write", question, await fetch("fetch", "tides"))

        return request

    @staticmethod
    def gather(app):
        read = app.queue("steps", lambda job: app.ask(*job), partition=by_text, per_partition=2)

        async def request(question):
            plan = await app.once("plan", question)
            notes = await read.agather([[topic, plan] for topic in "abc"], name="notes", need=3)
            return await app.once("write", *notes)

        return request

    @staticmethod
    def nested(app):
        async def section(job):
            outline = await app.once_limited(*job)
            pages = [[job[0] + number, outline] for number in "12"]
            return " ".join(await read.agather(pages, name=f"pages:{runstate.context().key}", need=2))

        sections = app.queue("steps", section)
        read = app.queue("pages", lambda job: app.ask(*job), partition=by_text, per_partition=1)

        async def request(question):
            texts = await sections.agather([[name, question] for name in "xy"], name="sections", need=2)
            return await app.once("write", *texts)

        return request

    @staticmethod
    def call(app):
        look_up = app.queue("steps", lambda plan: app.once_limited("lookup", plan))

        async def request(question):
            return await app.once("write", await look_up.acall(await app.once("plan", question)))

        return request

    @staticmethod
    def agent(app):
        async def request(question):
            return await app.once("write", await app.once_agent("research", question))

        return request

    @staticmethod
    def approval(app):
        async def request(question):
            draft = await app.once("draft", question)
            if not app.is_approved(question):
                raise runstate.RetryLater("3d")
            return await app.once("publish", draft)

        return request

    @staticmethod
    def durable(app):
        async def research(plan):
            return " ".join(await asyncio.gather(*(app.step(topic)(plan) for topic in "ab")))

        async def publish(text):
            return text

        read = app.queue("steps", lambda job: app.ask(*job))

        async def request(question):
            notes = await app.step("research", research)(await app.ask("plan", question))
            _, answer = await runstate.areceive_any(["rejection", "approval"])
            facts = await read.acall(["lookup", answer])
            pages = await read.agather([[page, facts] for page in "xy"], need=2)
            return await app.step("publish", publish)(await app.stream("write", notes, *pages))

        return request

    @staticmethod
    def waiting(app):
        async def email(approver):
            app.email(approver)

        @runstate.step
        async def consult(approver, since):
            await asyncio.sleep(APPROVERS[approver])
            if approver == "audit":
                await runstate.aask(since, notify=app.link)
            else:
                await app.step(f"email-{approver}", email)(approver)
                await runstate.areceive(approver)

        look_up = app.queue("steps", lambda draft: app.ask("lookup", draft))

        async def request(question):
            facts = await look_up.acall(await app.ask("draft", prompt(app, question)))
            await asyncio.gather(*(consult(approver, started_at()) for approver in APPROVERS))
            return await app.step("publish")(facts)

        return request

    @staticmethod
    def team(app):
        researchers = app.agent("steps", lambda job: app.step(job[0])(job[1]))

        async def request(question):
            plan = await app.ask("plan", question)
            return await app.stream("write", *await researchers.agather([[topic, plan] for topic in "ab"]))

        return request

    @staticmethod
    def asking(app):
        async def check(plan):
            return await app.ask("check", await runstate.aask(plan, notify=app.notify("mail")))

        checkers = app.agent("steps", check)
        confirm = app.step("confirm", lambda text: runstate.aask(text, timeout="30d", notify=app.notify("remind")))

        async def request(question):
            [checked] = await checkers.agather([await app.ask("plan", question)])
            return await app.ask("write", await confirm(checked))

        return request

    @staticmethod
    def large(app):
        async def capture(question):
            return await app.ask("capture", question) + PADDING

        async def request(question):
            job = own_job(app)
            assert await job.aoffer("follow-up", "kindly")
            texts = [await app.step("capture", capture)(question), await runstate.areceive("document")]
            while follow_up := await runstate.areceive("follow-up", timeout=0, close=True):
                texts.append(follow_up)
            assert not await job.aoffer("follow-up", "too late")
            return await app.ask("write", *(text.removesuffix(PADDING) for text in texts))

        return request

    tool = Sync.tool
    once_tool = Sync.once_tool
    step_tool = Sync.step_tool
