"""A Django Channels chat that runs across several processes without Redis.

pip install channels "uvicorn[standard]"
uvicorn --app-dir examples channels_chat:application --port 9001
python -m websockets ws://127.0.0.1:9001/tea

Start a second server on another port. Clients of both servers share the same rooms.
"""

import json
from typing import Any

import django
from asgiref.sync import async_to_sync
from channels.generic.websocket import AsyncJsonWebsocketConsumer
from channels.layers import get_channel_layer
from channels.routing import ProtocolTypeRouter, URLRouter
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.http import HttpRequest, JsonResponse
from django.urls import path

from coterie import BlockingNode, Config
from coterie.adapters import use

if not settings.configured:  # settings.py
    settings.configure(
        DEBUG=True,
        SECRET_KEY="only for this example",
        ROOT_URLCONF="channels_chat",
        CHANNEL_LAYERS={"default": {"BACKEND": "coterie.adapters.channels.CoterieChannelLayer"}},
    )
    django.setup()

use(BlockingNode(Config.local("chat-example"), after_fork="rejoin"))


class ChatConsumer(AsyncJsonWebsocketConsumer):
    """A WebSocket connection to the room named in its URL."""

    async def connect(self) -> None:
        """Enter the room."""
        assert "url_route" in self.scope
        self.room = self.scope["url_route"]["kwargs"]["room"]
        await self.channel_layer.group_add(self.room, self.channel_name)
        await self.accept()

    async def disconnect(self, code: int) -> None:  # noqa: ARG002
        """Leave the room."""
        await self.channel_layer.group_discard(self.room, self.channel_name)

    async def receive_json(self, content: object, **_: object) -> None:
        """Forward a message from this client to the room."""
        await self.channel_layer.group_send(self.room, {"type": "said", "what": content})

    async def said(self, event: dict[str, object]) -> None:
        """Forward a message from the room to this client."""
        await self.send_json(event["what"])


def announce(request: HttpRequest, room: str) -> JsonResponse:
    """Send the request body to a room. Ordinary views can use the channel layer too."""
    message = json.loads(request.body)
    layer = get_channel_layer()
    assert layer is not None
    async_to_sync(layer.group_send)(room, {"type": "said", "what": message})
    return JsonResponse({"said": message})


urlpatterns = [path("<room>", announce)]
websocket_routes: list[Any] = [path("<room>", ChatConsumer.as_asgi())]
application = ProtocolTypeRouter(
    {
        "http": get_asgi_application(),
        "websocket": URLRouter(websocket_routes),
    }
)
