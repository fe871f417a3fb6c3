"""FastAPI under uvicorn: all workers share a request counter.

pip install fastapi uvicorn
uvicorn --app-dir examples fastapi_app:app --workers 4
curl -X POST http://127.0.0.1:8000/

"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from fastapi import FastAPI

from coterie import AsyncioNode, Config

node = AsyncioNode(Config.local("fastapi-example"))


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    """Keep this worker in the cluster while it serves requests."""
    async with node:
        yield


app = FastAPI(lifespan=lifespan)


@app.post("/")
async def count() -> dict[str, Any]:
    """Count this request."""
    node.counter("requests").increment()
    return await show()


@app.get("/")
async def show() -> dict[str, Any]:
    """Return the cluster-wide request count and the list of workers."""
    workers = {member.name: member.state for member in node.members()}
    return {"requests": node.counter("requests").value, "workers": workers}
