"""gRPC client stubs for Python applications that need no generated code."""

from typing import Any

from coterie.agent.grpc.descriptors import method_types, services


class Stub:
    """A client for one gRPC service, used like a generated stub.

    Each RPC is an attribute with the same name as in the `.proto` file.
    """

    def __init__(self, channel: Any, service: str) -> None:
        """Bind the RPCs of a service to a channel.

        Args:
            channel: A grpcio channel, either synchronous or from `grpc.aio`.
            service: The full name of the service, such as `coterie.v1.Data`.

        Raises:
            KeyError: The service does not exist.
        """
        for method in services()[service].methods:
            request_mode = "stream" if method.client_streaming else "unary"
            response_mode = "stream" if method.server_streaming else "unary"
            request, response = method_types(method)
            call = getattr(channel, f"{request_mode}_{response_mode}")(
                f"/{service}/{method.name}",
                request_serializer=request.SerializeToString,
                response_deserializer=response.FromString,
            )
            setattr(self, method.name, call)

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(f"the service has no method {name!r}")
