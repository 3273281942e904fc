"""An agent of Google's ADK as a durable job. A worker imports this module, and calls `runstate.serve()`.

    pip install google-adk

When a job pauses, ADK logs that its root node was cancelled, which is harmless.
"""

from google import genai
from google.adk import Agent
from google.adk.models import Gemini
from google.adk.runners import InMemoryRunner

import runstate

meter = runstate.llm.Meter("gemini", rpm=1000, input_tpm=1_000_000, budget="5")
meter.instrument()
# Without this client, ADK calls Gemini through aiohttp, and `instrument` warns that it cannot charge those calls.
client = genai.Client(http_options={"httpx_async_client": meter.async_client()})
model = Gemini(model="gemini-2.5-flash", client=client)


@runstate.step
async def refund(order: str, amount: int) -> str:
    """Refund an order, if a person approves."""
    answer = await runstate.aask(f"Refund ${amount} for order {order}?", timeout="3d")
    return f"refunded {amount}" if answer is True else "not approved"


agent = Agent(name="clerk", model=model, tools=[refund])


async def run_agent(question: str) -> str:
    runner = InMemoryRunner(agent)  # it keeps its sessions in memory, so each job has its own
    session = await runner.session_service.create_session(app_name=runner.app_name, user_id="user")
    run = runner.run_async(user_id="user", session_id=session.id, new_message=genai.types.UserContent(question))
    events = [event async for event in run]
    return events[-1].content.parts[0].text


solve = runstate.agent("tickets", run_agent)
