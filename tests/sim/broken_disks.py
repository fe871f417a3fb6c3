"""Mutants of sealed disks; see `mutants`. The simulator has no files, so unit tests catch them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from coterie.node.storage import disk
from coterie.node.storage.encryption import DiskKey


def shows_the_secret(patch: Any) -> None:
    """The keyring is saved in clear beside the sealed records."""
    seal = DiskKey.seal

    def seals(self: DiskKey, records: Mapping[bytes, bytes | None]) -> dict[bytes, bytes | None]:
        return seal(self, records) | {key: records[key] for key in (b"k",) if key in records}

    patch.setattr(DiskKey, "seal", seals)


def leaves_traces(patch: Any) -> None:
    """What earlier starts have saved in clear stays in the file that a migration leaves."""
    patch.setattr(disk, "seal_former", lambda *_: None)


_T = "tests/node/test_encryption_at_rest.py::"

NOTICED = {
    shows_the_secret: _T + "test_nothing_is_readable_on_a_sealed_disk[False]",
    leaves_traces: _T + "test_the_file_of_an_earlier_release_is_sealed_too",
}
