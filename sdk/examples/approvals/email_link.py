"""An agent that emails a link to its approver, and the page behind that link. See ops/docs/messages.md.

A worker that imports this module serves the queue `returns`, and uvicorn serves `app`.
"""

from contextlib import suppress
from html import escape

from fastapi import FastAPI, Request
from fastapi.responses import HTMLResponse

import runstate


def send_link(question: runstate.Question) -> None:
    print(f"to {question.data['approver']}: https://example.com/questions/{question.id}")  # stands for an email


@runstate.agent("returns")
def refund(order: str) -> str:
    question = {"text": f"Refund order {order}?", "approver": "ann@example.com"}
    answer = runstate.ask(question, timeout="3d", notify=send_link)
    return "refunded" if answer is True else "declined"


app = FastAPI()
FORM = """<form method="post">
<button formaction="?approve=yes">Approve</button> <button formaction="?approve=no">Reject</button>
</form>"""


@app.api_route("/questions/{id}", methods=["GET", "POST"])
def page(id: str, request: Request) -> HTMLResponse:
    user = request.headers.get("X-Forwarded-Email")  # stands for your login
    # ConflictError means that the question closed just before the answer.
    # NotFoundError means that its job was deleted, or that the link is damaged.
    with suppress(runstate.ConflictError, runstate.NotFoundError):
        question = runstate.question(id)
        if question.state == "open":
            if user != question.data["approver"]:
                return HTMLResponse("You may not answer this question.", 403)
            if request.method != "POST":
                return HTMLResponse(f"<p>{escape(question.data['text'])}</p>{FORM}")
            question.answer(request.query_params.get("approve") == "yes", by=user)
            return HTMLResponse("Thank you.")
    return HTMLResponse("This question has closed.", 410)
