"""Serves a disk image through FUSE, and logs each write and flush that a loop device passes on.

The root of the FUSE file system is the image itself, so the server needs only a few operations and
no library. `linux/fuse.h` defines the messages.
"""

import ctypes
import errno
import os
import signal
import struct
import time
import traceback
from contextlib import contextmanager, suppress
from enum import IntEnum

from tests.power_failures import block_log
from tests.power_failures.block_log import SCRATCH, Event, Kind

LIBC = ctypes.CDLL(None, use_errno=True)
CLONE_NEWNS = 0x20000
MNT_DETACH = 2

PROTOCOL_VERSION = (7, 31)
FUSE_BIG_WRITES = 1 << 5
FOPEN_DIRECT_IO = 1
MAX_WRITE_BYTES = 128 * 1024

REQUEST_HEADER = struct.Struct("IIQ24x")
"""The length, the operation and the ID of a request."""
REPLY_HEADER = struct.Struct("IiQ")
"""The length of a reply, the negated error number and the ID of the request."""
TRANSFER = struct.Struct("8xQI20x")
"""The offset and the length of a read or a write."""
INIT_REPLY = struct.Struct("II4xI4xI40x")
"""The major and the minor version, the flags and the maximum length of a write."""
OPEN_REPLY = struct.Struct("8xI4x")
"""The flags of the open file."""
WRITE_REPLY = struct.Struct("I4x")
"""The number of bytes written."""
GETATTR_REPLY = struct.Struct("16xQQ44xII20x")
"""The inode, the size, the mode and the number of links."""


class Operation(IntEnum):
    FORGET = 2
    GETATTR = 3
    OPEN = 14
    READ = 15
    WRITE = 16
    RELEASE = 18
    FSYNC = 20
    FLUSH = 25
    INIT = 26
    INTERRUPT = 36
    BATCH_FORGET = 42


WITHOUT_REPLY = (Operation.FORGET, Operation.INTERRUPT, Operation.BATCH_FORGET)


class Drive:
    """The FUSE server of the disk with the index `disk`."""

    def __init__(self, disk, image, flush_seconds):
        self._disk = disk
        self._image = os.open(image, os.O_RDWR)
        self._flush_seconds = flush_seconds

    def serve(self, connection):
        while True:
            request = os.read(connection, 2 * MAX_WRITE_BYTES)
            _, operation, request_id = REQUEST_HEADER.unpack_from(request)
            if operation in WITHOUT_REPLY:
                continue
            reply = self._execute(operation, request[REQUEST_HEADER.size :])
            error = errno.ENOSYS if reply is None else 0
            body = reply or b""
            header = REPLY_HEADER.pack(REPLY_HEADER.size + len(body), -error, request_id)
            # The kernel refuses the reply to a request that was interrupted.
            with suppress(FileNotFoundError):
                os.write(connection, header + body)

    def _execute(self, operation, body):
        """Execute a request, and return its reply, or None if the operation is not supported."""
        match operation:
            case Operation.INIT:
                return INIT_REPLY.pack(*PROTOCOL_VERSION, FUSE_BIG_WRITES, MAX_WRITE_BYTES)
            case Operation.GETATTR:
                status = os.fstat(self._image)
                return GETATTR_REPLY.pack(1, status.st_size, status.st_mode, 1)
            case Operation.OPEN:
                # The page cache would otherwise delay and reorder the writes.
                return OPEN_REPLY.pack(FOPEN_DIRECT_IO)
            case Operation.READ:
                offset, length = TRANSFER.unpack_from(body)
                return os.pread(self._image, length, offset)
            case Operation.WRITE:
                offset, length = TRANSFER.unpack_from(body)
                data = body[TRANSFER.size :]
                os.pwrite(self._image, data, offset)
                block_log.append(Event(Kind.WRITE, self._disk, offset, data))
                return WRITE_REPLY.pack(length)
            case Operation.FSYNC:
                time.sleep(self._flush_seconds)
                block_log.append(Event(Kind.FLUSH, self._disk))
                return b""
            case Operation.RELEASE | Operation.FLUSH:
                return b""
        return None


def check_call(result, action):
    if result != 0:
        raise OSError(ctypes.get_errno(), f"cannot {action}")


@contextmanager
def logged_drive(disk, image, flush_seconds):
    """Yield a file with the contents of `image`, whose writes and flushes are logged."""
    path = SCRATCH / f"drive{disk}"
    path.touch()
    connection = os.open("/dev/fuse", os.O_RDWR)
    options = f"fd={connection},rootmode=100000,user_id=0,group_id=0".encode()
    check_call(LIBC.mount(b"power", bytes(path), b"fuse", 0, options), "mount a FUSE file system")
    server = os.fork()
    if server == 0:
        try:
            # The last process of a mount namespace unmounts its file systems as it exits. A killed
            # server would then wait forever for its own replies, and keep the loop device attached.
            check_call(LIBC.unshare(CLONE_NEWNS), "leave the mount namespace")
            Drive(disk, image, flush_seconds).serve(connection)
        except OSError:
            traceback.print_exc()
        finally:
            os._exit(1)
    os.close(connection)
    try:
        # Wait for a reply, or the server's new namespace could include the mounts that follow.
        path.stat()
        yield path
    finally:
        os.kill(server, signal.SIGKILL)
        os.waitpid(server, 0)
        LIBC.umount2(bytes(path), MNT_DETACH)
