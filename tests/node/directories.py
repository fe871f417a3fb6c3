"""Inspects data directories."""


def files_with(directory, text):
    try:
        return [p.name for p in directory.rglob("state.db*") if text.encode() in p.read_bytes()]
    except FileNotFoundError:
        # A database was closed, which moves its write-ahead log into a file that was already read.
        return files_with(directory, text)


def subdirectories(directory):
    return sorted(path.name for path in directory.iterdir() if path.is_dir())
