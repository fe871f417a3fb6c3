"""Records or fails the flushes that Python code requests. SQLite's own flushes are not visible."""

import os


class Flushes:
    """Replaces `os.fsync` for the rest of a test."""

    def __init__(self, monkeypatch):
        self._statuses = []
        self._errors = {}
        monkeypatch.setattr(os, "fsync", self._flush)

    def _flush(self, descriptor):
        status = os.fstat(descriptor)
        for path, code in self._errors.items():
            if os.path.samestat(status, path.stat()):
                raise OSError(code, os.strerror(code))
        self._statuses.append(status)

    def fail(self, path, code):
        """Make each flush of `path` fail with the error number `code`."""
        self._errors[path] = code

    def sizes(self, path):
        """Return the size that `path` had at each of its flushes."""
        return [each.st_size for each in self._statuses if os.path.samestat(each, path.stat())]
