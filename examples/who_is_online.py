"""Presence: a page that lists every user with an open WebSocket to any worker.

pip install fastapi "uvicorn[standard]"
uvicorn --app-dir examples who_is_online:app --workers 4

Open http://127.0.0.1:8000/?ann and http://127.0.0.1:8000/?bob in two tabs, and close one.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import FastAPI, WebSocket
from fastapi.responses import HTMLResponse

from coterie import AsyncioNode, Config
from coterie.node import Arrived

PAGE = """<h1>Online</h1><ul id="users"></ul><script>
const socket = new WebSocket(`ws://${location.host}/online/${location.search.slice(1) || "me"}`)
socket.onmessage = ({data}) => {
  const {user, here} = JSON.parse(data)
  if (!here) return document.getElementById(user).remove()
  const item = Object.assign(document.createElement("li"), {id: user, textContent: user})
  document.getElementById("users").append(item)
}
</script>"""

node = AsyncioNode(Config.local("online-example"))


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    """Keep this worker in the cluster while it serves requests."""
    async with node:
        yield


app = FastAPI(lifespan=lifespan)


@app.get("/")
async def page() -> HTMLResponse:
    """Serve the page that opens the WebSocket."""
    return HTMLResponse(PAGE)


@app.websocket("/online/{user}")
async def online(socket: WebSocket, user: str) -> None:
    """Mark `user` as present while the socket is open, and stream presence changes to it."""
    lobby = node.presence("lobby")

    async def send_changes() -> None:
        """Send the current users, followed by each change."""
        async for change in lobby.watch():
            await socket.send_json({"user": change.entry, "here": isinstance(change, Arrived)})

    await socket.accept()
    lobby.add(user)
    sender = asyncio.create_task(send_changes())
    try:
        async for _ in socket.iter_text():
            # Discard input until the socket closes.
            pass
    finally:
        sender.cancel()
        lobby.discard(user)
