"""Plants a bug by replacing a piece of the source of one function, in memory."""

import __future__

import inspect
import textwrap
from collections.abc import Iterator
from contextlib import contextmanager
from pkgutil import resolve_name
from typing import NamedTuple


class Bug(NamedTuple):
    """A change to a function, such as `crdt.types.shard:Shard.write`."""

    function: str
    correct: str
    wrong: str

    @contextmanager
    def planted(self) -> Iterator[None]:
        """Make all callers of the function run the wrong code during the block."""
        function = inspect.unwrap(resolve_name(f"coterie.{self.function}"))
        source = inspect.getsource(function)
        assert source.count(self.correct) == 1, f"{self.function} must have one {self.correct!r}"
        source = textwrap.dedent(source.replace(self.correct, self.wrong))
        module = compile(source, self.function, "exec", __future__.annotations.compiler_flag)
        original = function.__code__
        *_, function.__code__ = filter(inspect.iscode, module.co_consts)
        try:
            yield
        finally:
            function.__code__ = original
