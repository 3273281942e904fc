"""The chat of ops/docs/chats.md, with one job for each turn. The folder `typescript` has the same with a page.

Install `./sdk[llm]` and `openai`, and start a cluster with `make up`. In two shells, set the variables that it prints
and `OPENAI_API_KEY`, and run these commands from the directory above `chat`:

    python -m chat.worker
    python -c 'from chat.chats import answer, post; print(answer.job(post("acme", "trip", "1", "Hello")).result())'
"""
