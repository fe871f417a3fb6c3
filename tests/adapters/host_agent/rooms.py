"""Socket.IO sites with the agent of `shop`, which put every client in one room."""

import socketio

from coterie.adapters.socketio import AsyncCoterieManager, CoterieManager
from tests.adapters.host_agent.shop import evaluate


def wsgi(mode):
    server = socketio.Server(async_mode=mode, client_manager=CoterieManager())
    server.on("connect", lambda sid, _: server.enter_room(sid, "room"))
    server.on("evaluate", lambda _, source: evaluate(source))
    return socketio.WSGIApp(server)


def asgi():
    server = socketio.AsyncServer(async_mode="asgi", client_manager=AsyncCoterieManager())
    server.on("evaluate", lambda _, source: evaluate(source))

    @server.event
    async def connect(sid, _):
        await server.enter_room(sid, "room")

    return socketio.ASGIApp(server)
