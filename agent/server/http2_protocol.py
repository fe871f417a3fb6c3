"""Adapts h2's state machine, so that one bad request does not close the whole connection.

h2 treats a malformed request, or one stream too many, as a connection error. RFC 9113 makes both
stream errors (sections 5.1.2 and 8.1.1). The difference matters because a gRPC client multiplexes
all its calls over one connection, including those that hold a leadership.
"""

import re
from collections.abc import Iterable
from contextlib import suppress

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.events import Event, RequestReceived, TrailersReceived
from h2.exceptions import InvalidBodyLengthError, ProtocolError
from h2.settings import SettingCodes, Settings
from hyperframe.frame import DataFrame, Frame, GoAwayFrame, HeadersFrame, RstStreamFrame

from coterie.agent.server.http1 import MAX_HEAD_BYTES

MAX_DECODED_HEADER_BYTES = 2**20
"""Header size at which the connection is closed. An oversized block must still be decoded, because
all streams share the HPACK state."""

FIELD_OVERHEAD_BYTES = 32
"""What each field adds to the size of a header list (RFC 9113, section 6.5.2)."""

FIELD_NAME_PATTERN = re.compile(rb"[!-9;-@\[-~]+")
FORBIDDEN_VALUE_PATTERN = re.compile(rb"[\0\r\n]")
METHOD_PATTERN = re.compile(rb"[!#$%&'*+.^_`|~0-9A-Za-z-]+")

PSEUDO_HEADERS = frozenset({b":method", b":scheme", b":authority", b":path"})
CONNECTION_HEADERS = frozenset(
    {b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade"}
)

Fields = list[tuple[bytes, bytes]]
Output = tuple[list[Frame], list[Event]]
"""The frames to send in reply to a frame, and the events to report."""


class StreamRejected(Event):
    """The server has reset a stream because of a frame that the client sent on it."""

    def __init__(self, stream_id: int) -> None:
        self.stream_id = stream_id


class ServerConnection(H2Connection):
    """The server side of a connection. It validates requests, and strips their field values."""

    def __init__(self, max_streams: int, stream_window_bytes: int) -> None:
        super().__init__(
            H2Configuration(
                client_side=False,
                header_encoding=None,
                validate_outbound_headers=False,
                validate_inbound_headers=False,
            )
        )
        self.decoder.max_header_list_size = MAX_DECODED_HEADER_BYTES
        self._max_streams = max_streams
        self._stream_window_bytes = stream_window_bytes

    def initiate_connection(self) -> None:
        """Announce all limits in the first SETTINGS frame."""
        window = {SettingCodes.INITIAL_WINDOW_SIZE: self._stream_window_bytes}
        limits = {
            SettingCodes.MAX_CONCURRENT_STREAMS: self._max_streams,
            SettingCodes.MAX_HEADER_LIST_SIZE: MAX_HEAD_BYTES,
        }
        self.local_settings = Settings(client=False, initial_values={**window, **limits})
        super().initiate_connection()
        # `_receive_headers_frame` enforces the limits, so h2 must not know them.
        self.local_settings = Settings(client=False, initial_values=dict(window))

    def _receive_goaway_frame(self, frame: GoAwayFrame) -> Output:
        """Ignore a GOAWAY frame that has no error code.

        Such a frame only means that the client will start no new requests, as Node.js does after
        `close()`. h2 would drop the pending responses. The client closes the connection once it has
        received them. If the agent closed it instead, data in flight could be lost.
        """
        if frame.error_code == ErrorCodes.NO_ERROR:
            return [], []
        return super()._receive_goaway_frame(frame)

    def _receive_headers_frame(self, frame: HeadersFrame) -> Output:
        limit = self._max_streams
        is_full = len(self.streams) >= limit and self.open_inbound_streams >= limit
        try:
            frames, events = super()._receive_headers_frame(frame)
        except ProtocolError as error:
            # Subclasses report closed streams, which h2 handles, and connection errors.
            is_malformed = type(error) is ProtocolError and frame.stream_id in self.streams
            # Any other cause is an HPACK error, which corrupts the state of the whole connection.
            if not is_malformed or not isinstance(error.__cause__, KeyError | ValueError | None):
                raise
            return self._reject(frame.stream_id, ErrorCodes.PROTOCOL_ERROR)
        for event in events:
            if isinstance(event, RequestReceived | TrailersReceived):
                fields = [(name, value.strip(b" \t")) for name, value in event.headers]
                is_request = isinstance(event, RequestReceived)
                if is_request and is_full:
                    return self._reject(frame.stream_id, ErrorCodes.REFUSED_STREAM)
                if _list_size(fields) > MAX_HEAD_BYTES:
                    # gRPC clients report this code as RESOURCE_EXHAUSTED.
                    return self._reject(frame.stream_id, ErrorCodes.ENHANCE_YOUR_CALM)
                has_body = "END_STREAM" not in frame.flags
                if not (_is_request(fields, has_body) if is_request else _are_regular(fields)):
                    return self._reject(frame.stream_id, ErrorCodes.PROTOCOL_ERROR)
                event.headers = fields
        return frames, events

    def _receive_data_frame(self, frame: DataFrame) -> Output:
        try:
            return super()._receive_data_frame(frame)
        except InvalidBodyLengthError:
            output = self._reject(frame.stream_id, ErrorCodes.PROTOCOL_ERROR)
            self.acknowledge_received_data(frame.flow_controlled_length, frame.stream_id)
            return output

    def _reject(self, stream_id: int, code: ErrorCodes) -> Output:
        # h2 has already closed the stream if the frame was invalid in the stream's state.
        with suppress(ProtocolError):
            self.streams[stream_id].reset_stream(code)
        return [RstStreamFrame(stream_id, error_code=code)], [StreamRejected(stream_id)]


def _list_size(fields: Fields) -> int:
    return sum(len(name) + len(value) + FIELD_OVERHEAD_BYTES for name, value in fields)


def _is_request(fields: Fields, has_body: bool) -> bool:
    """Return whether `fields` are a well-formed request head (RFC 9113, sections 8.2 and 8.3).

    A ``host`` field may differ from ``:authority``, which takes precedence, as in gRPC's servers.
    """
    pseudo = {name: value for name, value in fields if name in PSEUDO_HEADERS}
    # A repeated or misplaced pseudo-header ends up among the regular fields, and is invalid there.
    regular = fields[len(pseudo) :]
    if not _are_regular(regular) or FORBIDDEN_VALUE_PATTERN.search(b"".join(pseudo.values())):
        return False
    host_count = sum(name == b"host" for name, _ in regular)
    if host_count > 1 or not (host_count or b":authority" in pseudo):
        return False
    if not has_body and any(name == b"content-length" and int(size) for name, size in regular):
        return False
    method = pseudo.get(b":method", b"")
    if method == b"CONNECT":
        return pseudo.keys() == {b":method", b":authority"}
    return bool(METHOD_PATTERN.fullmatch(method) and pseudo.get(b":path") and b":scheme" in pseudo)


def _are_regular(fields: Iterable[tuple[bytes, bytes]]) -> bool:
    """Return whether all `fields` are valid, and none is a pseudo-header."""
    return all(
        FIELD_NAME_PATTERN.fullmatch(name)
        and not FORBIDDEN_VALUE_PATTERN.search(value)
        and name not in CONNECTION_HEADERS
        and (name != b"te" or value.lower() == b"trailers")
        for name, value in fields
    )
