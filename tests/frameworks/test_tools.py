"""`once` with the arguments and exceptions of the real frameworks."""

from typing import Annotated, Any

import pytest

import runstate


def call_tool(function, call_id="1", **config):
    """Call a tool as a LangGraph agent does, and return its message."""
    from langchain_core.messages import AIMessage
    from langchain_core.tools import tool
    from langgraph.graph import START, MessagesState, StateGraph
    from langgraph.prebuilt import ToolNode
    from langgraph.store.memory import InMemoryStore

    made = tool(function, description="Look up a company.")
    made.handle_tool_error = True
    graph = StateGraph(MessagesState).add_node("tools", ToolNode([made])).add_edge(START, "tools")
    request = AIMessage("", tool_calls=[{"name": made.name, "args": {"company": "acme"}, "id": call_id}])
    return graph.compile(store=InMemoryStore()).invoke({"messages": [request]}, config)["messages"][-1].text


def pydantic_model():
    from pydantic_ai.models.test import TestModel

    return TestModel()


def test_langgraph_config_and_state_stay_in_the_key_until_ignored() -> None:
    from langchain_core.runnables import RunnableConfig
    from langchain_core.tools import InjectedToolCallId
    from langgraph.prebuilt import InjectedState, InjectedStore

    def with_config(company: str, config: RunnableConfig) -> str:
        return config["configurable"]["user"]

    with pytest.raises(runstate.ConfigError, match="ignore="):
        call_tool(runstate.once(with_config), configurable={"user": "ann"})
    shared = runstate.once(with_config, ignore=["config"])
    assert [call_tool(shared, configurable={"user": user}) for user in ("ann", "bob")] == ["ann", "ann"]

    def with_state(
        company: str,
        state: Annotated[dict, InjectedState],
        call_id: Annotated[str, InjectedToolCallId],
        store: Annotated[Any, InjectedStore],
        callbacks=None,
    ) -> str:
        return call_id

    assert [call_tool(runstate.once(with_state), each) for each in "12"] == ["1", "2"]
    shared = runstate.once(with_state, ignore=["state", "call_id"])
    assert [call_tool(shared, each) for each in "34"] == ["3", "3"]
    assert shared.forget("acme")


def test_langgraph_tool_runtime_adds_the_programs_settings_to_the_key() -> None:
    from langgraph.prebuilt import ToolRuntime

    @runstate.once
    def with_runtime(company: str, runtime: ToolRuntime) -> str:
        return f"{runtime.config['configurable']['user']} {runtime.tool_call_id}"

    calls = [("1", "ann"), ("2", "bob"), ("3", "ann")]
    assert [call_tool(with_runtime, id, configurable={"user": user}) for id, user in calls] == [
        "ann 1",
        "bob 2",
        "ann 1",
    ]


def test_langgraph_interrupts_use_no_attempt() -> None:
    from langgraph.checkpoint.memory import InMemorySaver
    from langgraph.graph import START, StateGraph
    from langgraph.runtime import Runtime
    from langgraph.types import Command, interrupt

    @runstate.once(attempts=1, lease="10m")
    def approve(state: dict, runtime: Runtime) -> dict:
        return {"approved_by": interrupt("Send the report?")}

    graph = StateGraph(dict).add_node(approve).add_edge(START, "approve").compile(InMemorySaver())
    threads = [{"configurable": {"thread_id": str(number)}} for number in range(4)]
    for thread in threads:
        assert graph.invoke({"report": 7}, thread)["__interrupt__"][0].value == "Send the report?"
    assert graph.invoke(Command(resume="ann"), threads[0]) == {"approved_by": "ann"}
    assert graph.invoke(Command(resume="bob"), threads[1]) == {"approved_by": "ann"}


def test_a_tool_exception_always_reaches_the_model() -> None:
    from langchain_core.tools import ToolException

    @runstate.once(attempts=1)
    def research(company: str) -> str:
        raise ToolException("no such company")

    assert [call_tool(research), call_tool(research)] == ["no such company"] * 2


def test_pydantic_ai_control_flow_uses_no_attempt() -> None:
    from pydantic_ai import Agent, ApprovalRequired, CallDeferred, DeferredToolRequests, ModelRetry, RunContext
    from pydantic_ai.exceptions import ToolFailed

    errors = [ApprovalRequired(), CallDeferred(), ToolFailed("no such company"), ModelRetry("try again")]

    @runstate.once(attempts=1, lease="10m")
    def research(ctx: RunContext, company: str) -> str:
        if errors:
            raise errors.pop(0)
        return "120 employees"

    agent = Agent(pydantic_model(), tools=[research], output_type=[str, DeferredToolRequests])
    assert len(agent.run_sync("Go").output.approvals) == 1
    assert len(agent.run_sync("Go").output.calls) == 1
    assert "no such company" in agent.run_sync("Go").output
    assert "120 employees" in agent.run_sync("Go").output
    assert research.forget(company="a")


def test_the_data_in_each_frameworks_context_is_in_the_key(load, loop) -> None:
    import pydantic_ai
    from agents import Agent, RunContextWrapper, Runner, function_tool
    from langgraph.graph import START, StateGraph
    from langgraph.runtime import Runtime

    @function_tool
    @runstate.once
    def first(ctx: RunContextWrapper, company: str) -> str:
        return ctx.context

    @runstate.once
    def second(ctx: pydantic_ai.RunContext[str], company: str) -> str:
        return ctx.deps

    @runstate.once
    def third(state: dict, runtime: Runtime) -> dict:
        return {"user": runtime.context}

    agent = Agent(name="analyst", model=load("OpenAI Agents SDK").model, tools=[first])
    clerk = pydantic_ai.Agent(pydantic_model(), tools=[second], deps_type=str)
    graph = StateGraph(dict).add_node(third).add_edge(START, "third").compile()
    for user in ("ann", "bob"):
        assert loop.run_until_complete(Runner.run(agent, "Go", context=user)).final_output == user
        assert user in clerk.run_sync("Go", deps=user).output
        assert graph.invoke({}, context=user) == {"user": user}
