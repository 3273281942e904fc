"""Compute what a program does if nothing interrupts it."""

from tests.generator.programs import mix


class Oracle:
    """The expected run of one job. A *tag* names one run of a node, as `ID.INPUT`.

    Attributes:
        effects: The tag of each effect, with the tags of those that must be finished before it begins.
        result: The job's result, or None if it waits.
    """

    def __init__(self, program, name, version, answered=None):
        """With `answered`, each branch stops at a timer, or at a question whose tag is not in that set."""
        self._version = version
        self._answered = answered
        self.effects = {}
        self.result = self._run(program, mix(name, str(version)), set())

    def _run(self, node, value, finished):
        """Return a node's result, and add its effects to `finished`."""
        if value is None:
            return None
        tag = f"{node['id']}.{value}"
        children = node["children"]
        match node["kind"]:
            case "sequence" | "step" | "loop" | "sub-agent":
                for child in children * (2 if node["kind"] == "loop" else 1):
                    value = self._run(child, value, finished)
            case "version":
                value = self._run(children[self._version - 1], value, finished)
            case "parallel" | "sub-agents":
                branches = [set(finished) for _ in children]
                results = [self._run(child, value, own) for child, own in zip(children, branches, strict=True)]
                finished.update(*branches)
                value = None if None in results else mix(*results)
            case "effect" | "model" | "stream" | "plain" | "child" | "once" | "race" | "question":
                self._expect([tag], finished)
                value = mix(tag)
            case "failing-effect" | "failing-model":
                self._expect([tag], finished)
                value = mix(tag, "error")
            case "checked-stream" | "closed-stream" | "embedding":
                self._expect([tag] if node["kind"] == "embedding" else [tag, f"{tag}.check"], finished)
                self._expect([f"{tag}.end"], finished)
                value = mix(mix(tag) if node["kind"] == "checked-stream" else "", mix(f"{tag}.end"))
            case "gather":
                self._expect([f"{tag}.a", f"{tag}.b"], finished)
                value = mix(mix(f"{tag}.a"), mix(f"{tag}.b"))
            case "ask" | "ask-any":
                self._expect([tag], finished)
                value = mix(tag, "answer") if self._answered is None or tag in self._answered else None
            case "timer":
                value = mix(tag) if self._answered is None else None
            case "timeout":
                value = mix(tag, "timeout")
            case "emit":
                pass
            case unknown:
                raise ValueError(f"the oracle has no case for {unknown!r}")
        return value

    def _expect(self, tags, finished):
        self.effects |= dict.fromkeys(tags, frozenset(finished))
        finished.update(tags)
