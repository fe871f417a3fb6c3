"""An object that reveals whether a cache has unpickled it."""

import os


class Payload:
    """Creates a directory when it is unpickled."""

    def __init__(self, path):
        self.path = path

    def __reduce__(self):
        return os.mkdir, (str(self.path),)
