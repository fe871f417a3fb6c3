"""Builds backup files without a node."""

from coterie.node.backup.file_format import HEADER, BackupEncoder


def encode_backup(chunks, key=b"", header=HEADER):
    encoder = BackupEncoder(header)
    return [header, *map(encoder.frame, chunks), encoder.finish(key)]
