"""Handler for `grpc.reflection.v1.ServerReflection`, which describes the available RPCs."""

from typing import Any

from coterie.agent.grpc.descriptors import POOL, messages, services
from coterie.agent.grpc.framing import Status

v1 = messages("reflection.proto")


class ReflectionHandler:
    """Serves descriptors to clients that do not have the `.proto` files."""

    async def server_reflection_info(self, request: Any) -> Any:
        """Respond to one reflection request."""
        return v1.ServerReflectionResponse(
            valid_host=request.host, original_request=request, **_response_fields(request)
        )


def _response_fields(request: Any) -> dict[str, Any]:
    try:
        match request.WhichOneof("message_request"):
            case "list_services":
                names = [v1.ServiceResponse(name=name) for name in services()]
                return {"list_services_response": v1.ListServiceResponse(service=names)}
            case "file_by_filename":
                file = POOL.FindFileByName(request.file_by_filename)
            case "file_containing_symbol":
                file = _file_containing(request.file_containing_symbol)
            case _:
                return _error(Status.UNIMPLEMENTED, "extensions are not supported")
    except KeyError:
        return _error(Status.NOT_FOUND, "no such file or symbol")
    response = v1.FileDescriptorResponse(file_descriptor_proto=[file.serialized_pb])
    return {"file_descriptor_response": response}


def _file_containing(symbol: str) -> Any:
    """Return the descriptor of the file that defines the service, method or type `symbol`."""
    try:
        return POOL.FindFileContainingSymbol(symbol)
    except KeyError:
        return POOL.FindMethodByName(symbol).containing_service.file


def _error(status: Status, message: str) -> dict[str, Any]:
    return {"error_response": v1.ErrorResponse(error_code=status, error_message=message)}
