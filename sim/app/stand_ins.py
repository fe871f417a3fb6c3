"""Replaces functions of the standard library wherever a module has stored them.

Setting `time.monotonic` alone would miss `from time import monotonic`, and a default argument such
as the `timer` of a cache.
"""

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from queue import SimpleQueue
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any, NamedTuple

UNCHANGED_PACKAGES = sys.stdlib_module_names - {"os", "random", "sched", "time"} | {"coterie"}
"""The packages that keep the real functions. `queue`, for example, times real waits with them."""

REPLACEABLE_NAMES = {"monotonic", "monotonic_ns", "sleep", "time", "time_ns", "urandom"}


class Reference(NamedTuple):
    """An attribute that holds a replaceable function, or default arguments that include one."""

    owner: object
    name: str


class ModuleScan(NamedTuple):
    """The references of a module, which are valid until the module gains a name or is reloaded."""

    spec: object
    size: int
    references: list[Reference]


_scans: dict[str, ModuleScan] = {}


@contextmanager
def replaced(owner: object, name: str, value: object) -> Iterator[None]:
    """Set an attribute during the block. If the block sets it too, that value remains."""
    original = getattr(owner, name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        if getattr(owner, name, None) is value:
            setattr(owner, name, original)


def intercept(owner: object, name: str, wrapper: Callable[..., Any]) -> None:
    """Replace the method `name` of `owner` with `wrapper`, which gets the original first."""
    setattr(owner, name, partial(wrapper, getattr(owner, name)))


@contextmanager
def replaced_everywhere(stand_ins: Mapping[Any, Callable[..., Any]]) -> Iterator[None]:
    """Replace each built-in function or class among the keys of `stand_ins` during the block."""

    def substitute(value: Any) -> Any:
        return stand_ins.get(value, value) if _is_replaceable(value) else value

    with ExitStack() as stack:
        for owner, name in _find_references():
            value: Any = getattr(owner, name, None)
            if name == "__defaults__":
                stack.enter_context(replaced(owner, name, tuple(map(substitute, value))))
            elif name == "__kwdefaults__":
                defaults = {key: substitute(default) for key, default in value.items()}
                stack.enter_context(replaced(owner, name, defaults))
            elif substitute(value) is not value:
                stack.enter_context(replaced(owner, name, substitute(value)))
        yield


def _find_references() -> Iterator[Reference]:
    for name, module in list(sys.modules.items()):
        if type(module) is ModuleType and name.partition(".")[0] not in UNCHANGED_PACKAGES:
            spec = vars(module).get("__spec__")
            size = len(vars(module))
            scan = _scans.get(name)
            if scan is None or scan.spec is not spec or scan.size != size:
                scan = ModuleScan(spec, size, list(_scan(module)))
                _scans[name] = scan
            yield from scan.references


def _scan(owner: object) -> Iterator[Reference]:
    """Yield the references in a module or a class."""
    # `isinstance` would evaluate lazy proxies, such as Django's settings.
    for name, value in list(vars(owner).items()):
        if _is_replaceable(value):
            yield Reference(owner, name)
        elif type(value) is FunctionType:
            yield from _scan_function(value)
        elif type(value) in (classmethod, staticmethod) and type(value.__func__) is FunctionType:
            yield from _scan_function(value.__func__)
        elif type(owner) is ModuleType and issubclass(type(value), type):
            is_defined_here = vars(value).get("__module__") == owner.__name__
            if is_defined_here:
                yield from _scan(value)
        # The name counts too, because freezegun may have replaced the function for now.
        if type(owner) is ModuleType and name in REPLACEABLE_NAMES:
            yield Reference(owner, name)


def _scan_function(function: FunctionType) -> Iterator[Reference]:
    if function.__defaults__ and any(map(_is_replaceable, function.__defaults__)):
        yield Reference(function, "__defaults__")
    if function.__kwdefaults__ and any(map(_is_replaceable, function.__kwdefaults__.values())):
        yield Reference(function, "__kwdefaults__")
    # The constructor of a dataclass has each `default_factory` in its closure.
    for cell in function.__closure__ or ():
        # An empty cell raises `ValueError`.
        with suppress(ValueError):
            if _is_replaceable(cell.cell_contents):
                yield Reference(cell, "cell_contents")


def _is_replaceable(value: object) -> bool:
    if value is SimpleQueue:
        return True
    return type(value) is BuiltinFunctionType and value.__name__ in REPLACEABLE_NAMES
