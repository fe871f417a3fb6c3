"""Keeps the names of earlier releases working: module paths, members, parameters and pickles.

All aliases are in the tables of this module. They exist only at run time, so neither the API
reference nor a type checker offers them for new code.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec

# Type checkers treat this name as true. Importing `typing` would slow down the command line.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from types import ModuleType
    from typing import Any, TypeVar

    Class = TypeVar("Class", bound=type)

RENAMED_MEMBERS: dict[str, dict[str, str]] = {
    "Answers": {"answered": "_add_response"},
    "Baseline": {"events": "dot_count"},
    "BroadcastReader": {"heard": "notice"},
    "Cache": {"land": "_finish_flight", "take_off": "_begin_flight"},
    "CausalContext": {"above": "without_baseline", "stand_on": "use_baseline"},
    "Faults": {"bending": "can_corrupt", "chancy": "has_faults"},
    "Guarded": {"move": "rebind", "twin": "_locked_view"},
    "HybridClock": {"common": "cluster_time", "present": "current_time"},
    "Node": {"also_tell": "subscribe_all"},
    "Peer": {
        "absences": "components.absences",
        "absent": "components.roster.absent()",
        "ack_client": "components.replication.ack_client",
        "awaited": "components.roster.awaited()",
        "awaits_lane": "is_awaiting_lane",
        "cache_arbiter": "components.cache_arbiter",
        "call_again": "retry_join",
        "closed_ports": "components.closed_ports",
        "cluster_data": "components.cluster_data",
        "commits": "components.commits",
        "count_others": "components.roster.count_others()",
        "count_states": "components.roster.count_states()",
        "counts": "components.rate_counters",
        "elections": "components.elections",
        "ended": "report_process_exit",
        "exact_limits": "components.exact_limits",
        "failed": "components.roster.failed()",
        "give_rights": "hand_off_rights",
        "hold": "mark_app_port_owned",
        "is_comparing": "is_range_syncing",
        "keep": "save_record",
        "keys": "components.keys",
        "lag": "components.replication.lag",
        "lateness": "timer_lag_histogram",
        "left_with_data": "components.roster.left_with_data()",
        "local_sources": "components.readiness_check.local_sources",
        "losses": "components.losses",
        "mtu_check": "components.mtu_check",
        "observer_state": "components.observer",
        "ownership": "components.ownership",
        "pacer": "components.pacer",
        "placement": "components.placement",
        "prepare": "do_idle_work",
        "presences": "components.presences",
        "quotas": "components.quotas",
        "rate_counters": "components.rate_counters",
        "rebalancer": "components.rebalancer",
        "recall": "recovered_record",
        "recall_all": "recovered_records",
        "refused": "report_port_unreachable",
        "roster": "components.roster",
        "round_trips": "rtt_histogram",
        "running": "components.roster.running()",
        "saved": "confirm_persisted",
        "search": "components.readiness_check.search",
        "services": "components.services",
        "shard_coordinator": "components.shard_coordinator",
        "shard_eraser": "components.shard_eraser",
        "shard_names": "components.shard_names",
        "shard_snapshots": "components.shard_snapshots",
        "sharded": "components.shard_coordinator",
        "shards": "components.rebalancer",
        "shares": "components.exact_limits",
        "silent": "unresponsive_addresses",
        "solicit": "request_acks",
        "stability": "components.replication.stability",
        "take_rights": "take_orphaned_rights",
        "takes_rights": "is_recovering_rights",
        "unopened": "decrypt_failures",
        "unreached": "failed_probes",
        "verify": "start_range_sync",
        "whole_state": "begin_restore",
        "why": "suspicions",
    },
    "Persist": {"tells": "needs_confirmation"},
    "RelativePath": {"place": "absolute"},
    "Replicated": {
        "checked": "check_columns",
        "find_visible_leaf": "_cache_visible_leaf",
        "forget": "_clear_caches",
        "over": "view_of",
        "stands": "_has_cached_leaf",
        "taken_back": "tombstone_for",
        "visible": "is_visible",
    },
    "ShardedMap": {"here": "_get_local", "listed": "read_page"},
    "Simulation": {"befell": "fault_counts", "broke": "raise_violation"},
    "Store": {
        "abandon_batch": "abort_and_close_batch",
        "ahead": "extra_context_of",
        "change": "write_many",
        "changed_internal_keys": "queues.changed_internal_keys",
        "changed_rights": "queues.old_loans",
        "changed_since": "keys_changed_since",
        "check_writes": "admit_writes",
        "compacted_log": "update_log.compacted",
        "comparer": "range_merger",
        "cut": "truncate_log",
        "door": "_lock",
        "drop_ended": "drop_expired",
        "drop_some": "drop_slice",
        "ended": "queues.newly_expired",
        "ends": "expiries",
        "every": "values_of_type",
        "extra": "extra_contexts",
        "fragments": "encode_messages",
        "guard": "check_reader",
        "has_unsent_internal": "queues.has_unsent_internal",
        "history": "update_log.history",
        "internal": "queues.changed_internal_keys",
        "is_behind": "needs_range_sync",
        "joined": "join_count",
        "known": "context_of",
        "lacks_batches": "is_missing_batches",
        "lock": "_lock",
        "missing": "missing_updates",
        "newly_expired": "queues.newly_expired",
        "order": "key_index",
        "outline": "range_sync_summary",
        "read": "decode",
        "refusal": "frozen_error",
        "removal": "plan_removal",
        "residue": "tombstone_keys",
        "settle": "complete_pending_change",
        "shown": "is_visible",
        "stand_on": "use_baseline",
        "unchecked_keys": "queues.unchecked_keys",
        "unlogged": "queues.unlogged_keys",
        "unlogged_keys": "queues.unlogged_keys",
        "unsaved": "queues.unsaved",
        "unsent": "queues.unsent",
        "will_end": "schedule_expiry",
        "work": "abort_open_batch",
    },
}
"""For each class with `with_old_names`, the current name of each renamed member. A target with
parentheses is a method without parameters that has moved to one of the object's attributes.
"""

RENAMED_PARAMETERS: dict[str, dict[str, str | None]] = {
    "Peer.__init__": {
        "common_ports": "well_known_ports",
        "former_secret": None,
        "machine": "hostname",
        "one_family": "single_family",
        "spare_names": "auto_name",
    },
    "Peer.force_leave": {"told": "is_forwarded"},
    "Peer.join": {"gone": "removed", "is_open": "is_resolving"},
    "Peer.receive": {
        "aside": "on_retry_port",
        "defers": "defer_data",
        "elsewhere": "on_shared_port",
    },
    "Peer.use_shards": {"do": "action"},
    "Persist.__init__": {"tells": "needs_confirmation"},
    "Store.change": {"whole": "as_batch"},
    "Store.changed_since": {"most": "max_keys"},
    "Store.drop_ended": {
        "at_once": "include_unstable",
        "certain": "confirmed_ns",
        "doubted": "exempt",
    },
    "Store.fragments": {"compared": "for_range_sync"},
    "Store.is_behind": {"theirs": "peer_context"},
    "Store.missing": {"theirs": "peer_context"},
    "Store.will_end": {"end": "expires_at"},
}
"""For each method under its released name, the current name of each renamed parameter. None means
that the argument is ignored.
"""

ADDED_FIELDS = {
    "Faults": "replay",
    "Member": "second_address observer",
    "Persist": "needs_confirmation",
    "QuorumView": "missing",
    "Statistics": "probes suspicions suspicions_ended refutations"
    " lost_datagrams retransmitted_datagrams links",
    "Timing": "horizon horizon_events hide_services_after move_after",
    "UserEvent": "size",
}
"""For each dataclass, the fields that its first release lacked, in the order of their addition."""

CONVERTED_ON_UNPICKLING = {*ADDED_FIELDS, "CausalContext", "HybridClock"}
"""The classes with `with_old_names` whose attributes have changed. See `old_pickles.py`."""

MOVED = {
    "coterie.node.client": "coterie.agent.client",
    "coterie.node.command": "coterie.cli.command",
    "coterie.node.config": "coterie.node.configuration.config",
    "coterie.node.grpc": "coterie.agent.grpc",
    "coterie.node.grpc.stubs": "coterie.agent.grpc.stubs",
    "coterie.node.grpc.values": "coterie.agent.grpc.values",
    "coterie.old_names": "coterie._compat.old_names",
    "coterie.old_pickles": "coterie._compat.old_pickles",
    "coterie.sim.command": "coterie.sim.cli.command",
}
"""The current path of each moved module. Importing this module installs the finder. A copy remains
at `node/grpc/coterie.proto`, because users generate clients from that file.
"""

FORMER_MODULES = {
    "crdt.accessors": "crdt",
    "crdt.bounded": "crdt",
    "crdt.clock": "crdt.core.clock",
    "crdt.context": "crdt.core.context",
    "crdt.counter": "crdt",
    "crdt.delta": "crdt",
    "crdt.errors": "crdt.core.errors",
    "crdt.flag": "crdt",
    "crdt.fragment": "crdt.core.fragment",
    "crdt.guarded": "crdt",
    "crdt.kernel": "crdt",
    "crdt.lwwmap": "crdt",
    "crdt.named": "crdt",
    "crdt.order": "crdt",
    "crdt.ormap": "crdt",
    "crdt.orset": "crdt",
    "crdt.registers": "crdt",
    "crdt.replicated": "crdt",
    "gossip.members.history": "gossip",
    "gossip.statistics": "gossip.diagnostics.statistics",
    "gossip.users": "gossip",
    "gossip.users.broadcasts": "gossip",
    "gossip.wire.selection": "gossip",
    "node.config_loading": "node.configuration.loading",
    "node.coordination.limits": "node",
    "node.door": "node.concurrency.node_lock",
    "node.hosted": "node",
    "node.hosted.blocking": "node",
    "node.hosted.for_asyncio": "node",
    "node.initial_data": "node.concurrency.initial_data",
    "node.keyring": "node",
    "node.keys": "node",
    "node.node_lock": "node.concurrency.node_lock",
    "node.observers": "node.configuration.observers",
    "node.owner": "node.concurrency.node_lock",
    "node.settings": "node.configuration.settings",
    "node.storage.erasure": "node",
    "node.subscriptions": "node",
    "node.tags": "node",
    "node.talking": "node",
    "node.typed_values": "node",
    "node.watching": "node",
    "node.worker_threads": "node.concurrency.worker_threads",
    "sim.app.machine": "sim.app",
    "sim.app.running": "sim.app",
    "sim.faults": "sim",
    "sim.handle": "sim",
    "sim.machine": "sim",
    "sim.machine.faults": "sim",
}
"""The modules in which a release defined a class that a pickle can name, each with the module or
package that provides those classes today. All paths are relative to `coterie`.
"""

RENAMED_GLOBALS = {
    "crdt.fragment": {
        "Base": "crdt.core.old_pickles.PickledInternals",
        "Mark": "crdt.core.fragment.KeyContext",
    },
    "crdt.kernel": {"Kernel": "crdt.core.old_pickles.PickledKernel"},
    "crdt.order": {
        "KeyOrder": "crdt.core.old_pickles.PickledInternals",
        "Name": "crdt.core.old_pickles.PickledInternals",
    },
    "crdt.store": {"LacksBaseline": "crdt.store.UnknownBaseline"},
    "node.config": {
        "Folder": "node.configuration.config.RelativePath",
        "_with_settings": "node.configuration.config._unpickle_settings",
    },
    "node.errors": {
        "NoSettingError": "node.errors.UnknownSettingError",
        "NotYetError": "node.errors.TransientConfigError",
        "_restored": "node.errors._unpickle_error",
    },
}
"""For each released module, the replacements of internal classes and functions in its pickles."""

TOP_LEVEL = ("crdt", "gossip", "node", "sim")
"""Former top-level packages. The stubs in `last_on_path/` install their finder."""

LAST_ON_PATH = ("_compat", "last_on_path")
"""The end of the entry in `sys.path` that contains those stubs."""


# Class members and parameters.


def with_old_names(cls: Class) -> Class:
    """Make the class `cls` accept the members, parameters and pickles of earlier releases."""
    if cls.__name__ in CONVERTED_ON_UNPICKLING:
        cls.__setstate__ = _restore_state  # type: ignore[attr-defined]
    for old_name, target in RENAMED_MEMBERS.get(cls.__name__, {}).items():
        setattr(cls, old_name, _alias(cls, target))
    cls.__dir__ = _current_names  # type: ignore[method-assign, assignment]
    for path, renamed in RENAMED_PARAMETERS.items():
        class_name, _, name = path.partition(".")
        if class_name == cls.__name__:
            method = vars(cls)[name]
            if isinstance(method, classmethod | staticmethod):
                setattr(cls, name, type(method)(_accept_old_keywords(method.__func__, renamed)))
            else:
                setattr(cls, name, _accept_old_keywords(method, renamed))
    return cls


def _restore_state(instance: object, state: object) -> None:
    from coterie._compat.old_pickles import restore_state

    restore_state(instance, state, ADDED_FIELDS)


def _current_names(instance: object) -> set[str]:
    """List the attributes of `instance` without the old names, for completion in a REPL."""
    classes = [cls for cls in type(instance).__mro__ if vars(cls).get("__dir__") is _current_names]
    old_names = (RENAMED_MEMBERS.get(cls.__name__, ()) for cls in classes)
    return set(object.__dir__(instance)).difference(*old_names)


def _alias(cls: type, target: str) -> object:
    """Return a class attribute that forwards to the member `target` of `cls`."""
    from functools import reduce, wraps
    from inspect import getattr_static, iscoroutinefunction, isdatadescriptor, isfunction
    from operator import attrgetter

    lookup = attrgetter(target.removesuffix("()"))
    if target.endswith("()"):
        return lambda self: lookup(self)()
    if target.startswith("components."):
        return _FormerField(lookup)
    member = getattr_static(cls, target, property())
    # The aliases look up the method for each call, because a subclass may override it.
    if iscoroutinefunction(member):

        async def call(self: object, *args: Any, **kwargs: Any) -> Any:
            return await lookup(self)(*args, **kwargs)

        return wraps(member)(call)
    if isfunction(member):
        return wraps(member)(lambda self, *args, **kwargs: lookup(self)(*args, **kwargs))
    if isdatadescriptor(member):
        # This is a property, a slot, or an attribute that only instances have.
        *path, name = target.split(".")
        return property(lookup, lambda self, new: setattr(reduce(getattr, path, self), name, new))
    return _ClassAttribute(target)


class _FormerField:
    """Supplies a component that was once a field of `Peer`.

    The class has no `__set__`, so an assignment creates a field again, as it did in the release. A
    property would replace the component itself, and `mock.patch.object` could not restore it.
    """

    def __init__(self, lookup: Callable[[object], object]) -> None:
        self._lookup = lookup

    def __get__(self, instance: object, cls: type) -> object:
        return self if instance is None else self._lookup(instance)


class _ClassAttribute:
    """Forwards to a class method or a constant, which a subclass may override."""

    def __init__(self, target: str) -> None:
        self._target = target

    def __get__(self, instance: object, cls: type) -> object:
        return getattr(cls if instance is None else instance, self._target)

    def __set__(self, instance: object, value: object) -> None:
        setattr(instance, self._target, value)


def _accept_old_keywords(
    function: Callable[..., Any], renamed: Mapping[str, str | None]
) -> Callable[..., Any]:
    """Wrap `function` so that it also accepts the old parameter names in `renamed`."""
    from functools import wraps
    from inspect import Parameter, signature

    @wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        if kwargs:
            for old_name in renamed:
                if old_name in kwargs:
                    value = kwargs.pop(old_name)
                    if (new_name := renamed[old_name]) is not None:
                        kwargs[new_name] = value
        return function(*args, **kwargs)

    # In the signature, a released parameter keeps its place, and its new name is optional.
    parameters = dict(signature(function).parameters)
    keywords = []
    for old_name, new_name in renamed.items():
        keywords.append(Parameter(new_name or old_name, Parameter.KEYWORD_ONLY, default=None))
        if new_name is not None:
            parameters[new_name] = parameters[new_name].replace(name=old_name)
    ordered = sorted([*parameters.values(), *keywords], key=lambda parameter: parameter.kind)
    wrapper.__signature__ = signature(function).replace(parameters=ordered)  # type: ignore[attr-defined]
    return wrapper


# Module paths.


def add_old_globals(module_name: str) -> None:
    """Give the imported module `module_name` its names in `RENAMED_GLOBALS`."""
    for old_name, target in RENAMED_GLOBALS.get(module_name.removeprefix("coterie."), {}).items():
        path, _, name = target.rpartition(".")
        setattr(sys.modules[module_name], old_name, getattr(import_module(f"coterie.{path}"), name))


class _Former:
    """Finds the modules in `FORMER_MODULES`, and makes each forward to its successor."""

    def find_spec(self, name: str, _path: Any = None, _target: Any = None) -> ModuleSpec | None:
        package, _, path = name.partition(".")
        if package == "coterie" and path in FORMER_MODULES:
            return ModuleSpec(name, self, is_package=True)  # type: ignore[arg-type]
        return None

    def create_module(self, _spec: ModuleSpec) -> None:
        """Let Python create an empty module."""

    def exec_module(self, module: ModuleType) -> None:
        successor = import_module(f"coterie.{FORMER_MODULES[module.__name__.partition('.')[2]]}")
        vars(module)["__getattr__"] = lambda name: getattr(successor, name)
        add_old_globals(module.__name__)


class _Loader:
    """Returns the existing module for an alias. A second copy would have distinct classes."""

    def create_module(self, spec: ModuleSpec) -> Any:
        module = import_module(MOVED.get(spec.name) or f"coterie.{spec.name}")
        spec.loader_state = module.__spec__
        return module

    def exec_module(self, module: Any) -> None:
        add_old_globals(module.__spec__.name)
        # Restore the module's own spec, which importlib has replaced.
        module.__spec__ = module.__spec__.loader_state

    # `python -m node.command` needs this method.
    def get_code(self, name: str) -> Any:
        spec = import_module(MOVED.get(name) or MOVED.get(f"coterie.{name}") or f"coterie.{name}")
        return spec.__spec__.loader.get_code(spec.__name__)  # type: ignore[union-attr]


class _Moved(_Loader):
    """Finds the modules in `MOVED`."""

    def find_spec(self, name: str, _path: Any = None, _target: Any = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name in MOVED else None  # type: ignore[arg-type]


class _TopLevel(_Loader):
    """Resolves `node` to `coterie.node`, unless another distribution or project provides `node`."""

    def find_spec(self, name: str, _path: Any = None, target: Any = None) -> ModuleSpec | None:
        package, inner, _ = name.partition(".")
        if package not in TOP_LEVEL:
            return None
        # Resolve a submodule only if its package is the alias.
        if inner:
            from importlib.util import find_spec

            ours = sys.modules.get(package) is sys.modules.get(f"coterie.{package}")
            found = ours and find_spec(f"coterie.{name}")
            return ModuleSpec(name, self) if found else None  # type: ignore[arg-type]
        elsewhere = [each for each in sys.path if _last_parts(each) != LAST_ON_PATH]
        for finder in sys.meta_path:
            spec = None if finder is self else finder.find_spec(name, elsewhere, target)
            if spec is not None and (spec.origin or _has_python(spec)):
                return spec
        return ModuleSpec(name, self)  # type: ignore[arg-type]


def _last_parts(path: str) -> tuple[str, ...]:
    from pathlib import Path

    return Path(path).parts[-2:]


def _has_python(spec: Any) -> bool:
    """Return whether a namespace package contains Python files, unlike a data directory."""
    from pathlib import Path

    return any(next(Path(each).rglob("*.py"), None) for each in spec.submodule_search_locations)


def find_top_level() -> None:
    """Make `node`, `crdt`, `gossip` and `sim` importable as top-level packages."""
    if not any(type(finder) is _TopLevel for finder in sys.meta_path):
        sys.meta_path.insert(0, _TopLevel())


sys.meta_path[:0] = [_Moved(), _Former()]
