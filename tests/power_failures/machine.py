"""Formats, copies and mounts the disks of the machine whose power fails."""

import errno
import os
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from tests.power_failures.block_log import SCRATCH
from tests.power_failures.processes import run_program

MOUNT_POINTS = [SCRATCH / name for name in "abc"]

RUNTIME_DIRECTORY = Path("/tmp/coterie-0")
"""Where the local clusters of root keep their secrets. On many hosts, /tmp survives a reboot."""


class FileSystem(NamedTuple):
    type: str
    mebibytes: int
    mkfs_options: str
    mount_options: str


# With lazy initialization, the kernel would fill the log with writes of empty inode tables.
EXT4_OPTIONS = "-qF -b 4096 -E nodiscard,lazy_itable_init=0,lazy_journal_init=0"

# Linux can fail to mount a file system whose fast commit area was full at the cut. On a small
# image, 16 calls of fsync fill the default area, so this area has room for 1,024 blocks.
FAST_COMMIT_OPTIONS = "-O fast_commit -J size=4,fast_commit_size=4096"

FILE_SYSTEMS = {
    "ext4": FileSystem("ext4", 96, EXT4_OPTIONS, "errors=remount-ro"),
    "ext4-writeback": FileSystem("ext4", 96, EXT4_OPTIONS, "data=writeback"),
    "ext4-fast-commit": FileSystem("ext4", 96, f"{EXT4_OPTIONS} {FAST_COMMIT_OPTIONS}", "rw"),
    "xfs": FileSystem("xfs", 320, "-qf", "nouuid"),
    "btrfs": FileSystem("btrfs", 256, "-qf", "nodiscard"),
}


def set_up():
    """Give the sandbox its loopback interface and its scratch directory."""
    run_program("ip", "link", "set", "lo", "up")
    # Local clusters would otherwise find the host's runtime directories, which no cut resets.
    os.environ.pop("XDG_RUNTIME_DIR", None)
    run_program("mount", "-t", "tmpfs", "-o", "size=4g,mode=755", "tmpfs", "/run")
    for path in MOUNT_POINTS:
        path.mkdir(parents=True)
    RUNTIME_DIRECTORY.mkdir(0o700, exist_ok=True)


def format_image(name, file_system):
    """Create an image with an empty `file_system`, and return its path."""
    image = SCRATCH / name
    image.unlink(missing_ok=True)
    with image.open("wb") as file:
        file.truncate(file_system.mebibytes << 20)
    run_program(f"mkfs.{file_system.type}", *file_system.mkfs_options.split(), image)
    # Every cut would otherwise copy the zeros that mkfs has written.
    run_program("fallocate", "--dig-holes", image)
    return image


def copy_images(images, prefix):
    """Copy `images` to names that begin with `prefix`, and return the copies."""
    copies = [SCRATCH / f"{prefix}{disk}" for disk in range(len(images))]
    for image, copy in zip(images, copies, strict=True):
        # For the same inode, `mount` would reuse a loop device that is still detaching.
        copy.unlink(missing_ok=True)
        with image.open("rb") as source, copy.open("wb") as target:
            target.truncate(image.stat().st_size)
            for start, end in find_extents(source.fileno()):
                os.pwrite(target.fileno(), os.pread(source.fileno(), end - start, start), start)
    return copies


def find_extents(descriptor):
    """Yield the start and the end of each part of a sparse file that has data."""
    end = 0
    while True:
        try:
            start = os.lseek(descriptor, end, os.SEEK_DATA)
        except OSError as error:
            if error.errno == errno.ENXIO:
                return
            raise
        end = os.lseek(descriptor, start, os.SEEK_HOLE)
        yield start, end


@contextmanager
def mounted(source, target, *options):
    run_program("mount", *options, source, target)
    try:
        yield
    finally:
        run_program("umount", target)


@contextmanager
def booted(images, file_system):
    """Mount `images`. The first also holds the runtime directory, whereas /dev/shm starts empty."""
    options = ["-t", file_system.type, "-o", f"loop,{file_system.mount_options}"]
    with ExitStack() as stack:
        for image, target in zip(images, MOUNT_POINTS, strict=False):
            stack.enter_context(mounted(image, target, *options))
        runtime = MOUNT_POINTS[0] / "tmp"
        runtime.mkdir(0o700, exist_ok=True)
        stack.enter_context(mounted(runtime, RUNTIME_DIRECTORY, "--bind"))
        stack.enter_context(mounted("tmpfs", "/dev/shm", "-t", "tmpfs"))
        yield
