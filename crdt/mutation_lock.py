"""The door of a value: it lets in one change at a time.

Behind it, the code of the types, of `kernel.py` and of `store.py` need not think of others. Several
threads may change a value, and a signal handler or a finaliser may run in the middle of a change.
The door makes threads wait. A handler cannot wait, because what it has interrupted would wait for
it. So its change is put off until the interrupted one is over.

An exception such as KeyboardInterrupt can still come at any line: `kernel.py`. If one came between
two lines of a `with`, it could leave the lock held. So `with` and the call are on one line here.
"""

# ruff: noqa: E701
# fmt: off

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from functools import wraps
from threading import RLock
from typing import Any, ParamSpec, TypeVar

from .errors import CrdtError

P = ParamSpec("P")
T = TypeVar("T")

Call = tuple[Callable[..., Any], Any, tuple[Any, ...], Mapping[str, Any]]
"""A method, its value, and the other arguments."""

EMPTY = "an empty delta"
"""What a change returns that is put off, unless it has another answer."""

REFUSED = "an error"
"""The answer of a change that must not be put off, because its caller relies on the outcome."""


AT_ONCE = "its own"
"""The answer of a change that is called within a step, by the code of a node, and not by a signal
handler: it is a part of that step.
"""


class Door:
    """Lets in one change at a time, to one value or to all that share this door."""

    def __init__(self) -> None:
        self.step = RLock()
        """Held while something changes."""
        self.waiting: deque[Call] = deque()
        """The changes that were put off."""

    def change(
        self,
        method: Callable[..., Any],
        value: Any,
        args: tuple[Any, ...] = (),
        named: Mapping[str, Any] = {},  # never changed
    ) -> Any:
        """Call a method that changes a value, as soon as no other change is under way."""
        step = self.step
        if step._is_owned():  # type: ignore[attr-defined]
            return self.put_off((method, value, args, named))
        if self.waiting:
            self.catch_up()
        try:  # a call with `*args` takes three times as long as the usual ones
            number = -1 if named else len(args)
            if number == 1:
                with step: return method(value, args[0])
            if number == 0:
                with step: return method(value)
            if number == 2:
                with step: return method(value, args[0], args[1])
            with step: return method(value, *args, **named)
        finally:
            if self.waiting:
                self.catch_up()

    def put_off(self, call: Call) -> Any:
        """Make a change when the one is over that this call has interrupted. `CrdtError`, and
        nothing changes, when its outcome counts.
        """
        method, value, args, named = call
        answer = getattr(method, "answer", None)
        if answer is AT_ONCE:
            return method(value, *args, **named)
        if answer is REFUSED:
            raise CrdtError(
                "a signal handler or finaliser has interrupted another change, and nothing was"
                " changed: make this one after that"
            )
        self.waiting.append(call)
        return value._change([]) if answer is EMPTY else answer

    def catch_up(self) -> None:
        """Make the changes that were put off, in their order."""
        while self.waiting:
            with self.step: self._make_next()

    def _make_next(self) -> None:
        if self.waiting:  # else another thread was first
            method, value, args, named = self.waiting.popleft()
            try:
                method(value, *args, **named)
            except Exception as error:  # noqa: BLE001  # its caller has gone on
                _Unraisable(error)


class _Unraisable:
    """Raises an error when it is deleted, at once: so Python gives it to `sys.unraisablehook`."""

    def __init__(self, error: Exception) -> None:
        self._error = error

    def __del__(self) -> None:
        raise self._error


def changes(*, answer: object = EMPTY) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Mark a method that changes a value: it goes through the value's `_door`. Without one, the
    caller is the code of a node, within a step of its own.

    `answer` is returned when the change is put off. A marked method must not call another.
    """

    def mark(marked: Callable[P, T]) -> Callable[P, T]:
        method: Callable[..., Any] = marked
        vars(method)["answer"] = answer

        @wraps(method)
        def change(value: Any, /, *args: Any, **named: Any) -> Any:
            door: Door | None = value._door
            if door is not None:
                return door.change(method, value, args, named)
            if named or len(args) > 1:
                return method(value, *args, **named)
            return method(value, args[0]) if args else method(value)  # twice as fast

        return change  # type: ignore[return-value]

    return mark
