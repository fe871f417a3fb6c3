"""A Flask-SocketIO site and an ASGI site with the same events, configured by the environment."""

import os
from contextlib import AsyncExitStack

import socketio
from flask import Flask
from flask_socketio import SocketIO

from coterie import AsyncioNode, Config
from coterie.adapters import use
from coterie.adapters.socketio import AsyncCoterieManager, CoterieManager


def wsgi():
    app = Flask(__name__)
    server = SocketIO(app, async_mode="threading", client_manager=CoterieManager())
    server.on_event("pid", os.getpid)
    server.on_event("run", lambda method, args: getattr(server.server, method)(**args))
    return app


def asgi():
    server = socketio.AsyncServer(async_mode="asgi", client_manager=AsyncCoterieManager())
    stack = AsyncExitStack()

    @server.event
    async def run(sid, method, args):
        return await getattr(server, method)(**args)

    async def start():
        use(await stack.enter_async_context(AsyncioNode(Config.load())))

    return socketio.ASGIApp(server, on_startup=start, on_shutdown=stack.aclose)
