"""This node's tags as a mapping that can be written to: `node.tags.update(role="web")`."""

from __future__ import annotations

from collections.abc import Callable, Iterator, MutableMapping
from typing import Any

from coterie.crdt.mutation_lock import changes
from coterie.node.config import checked_tags
from coterie.node.node_lock import reads
from coterie.node.runtime import Runtime


class Tags(MutableMapping[str, str]):
    """Short texts that other members see beside the name. `ConfigError` for tags that cannot be
    carried; then nothing is changed.

    Each change happens as a whole. Changes without an `await` between them are sent as one. A node
    that is started again has the tags of its configuration.
    """

    def __init__(self, runtime: Callable[[], Runtime]) -> None:
        self._runtime = runtime
        self._door = runtime().lock

    @reads
    def _all(self) -> dict[str, str]:
        return dict(self._runtime().started_peer().tags)

    @changes(answer=None)
    def _edit(self, edit: Callable[[dict[str, str]], Any]) -> Any:
        """The result of a function that changes a copy of the tags, which then take its place."""
        tags = dict(self._runtime().started_peer().tags)
        result = edit(tags)
        self._runtime().set_tags(checked_tags(tags))
        return result

    def __getitem__(self, key: str) -> str:
        return self._all()[key]

    def __iter__(self) -> Iterator[str]:
        return iter(self._all())

    def __len__(self) -> int:
        return len(self._all())

    def __setitem__(self, key: str, value: str) -> None:
        self._edit(lambda tags: tags.__setitem__(key, value))

    def __delitem__(self, key: str) -> None:
        self._edit(lambda tags: tags.__delitem__(key))

    def update(self, *others: Any, **more: str) -> None:
        """Set some tags, all of them or none."""
        given = dict(*others, **more)
        self._edit(lambda tags: tags.update(given))

    def clear(self) -> None:
        """Delete all tags."""
        self._edit(lambda tags: tags.clear())

    def pop(self, *args: Any) -> Any:
        """Delete a tag and return its text."""
        return self._edit(lambda tags: tags.pop(*args))

    def popitem(self) -> tuple[str, str]:
        """Delete some tag and return it."""
        return self._edit(lambda tags: tags.popitem())  # type: ignore[no-any-return]

    def setdefault(self, key: str, default: str = "") -> str:
        """The text of a tag, which is set if it was not there."""
        return self._edit(lambda tags: tags.setdefault(key, default))  # type: ignore[no-any-return]

    def __repr__(self) -> str:
        return f"Tags({self._all()!r})"
