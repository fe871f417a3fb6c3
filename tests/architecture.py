"""What the shape of the house asks of its source, read off the syntax trees.

Each check yields violations as `path:line: sentence`; none of them imports the code that it judges,
so a broken tree is reported rather than crashed on. Three promises hang on them: the protocol core
can be simulated because it reaches for no clock, no randomness and no machine; the same seed gives
the same run in every process because nothing follows the order of hashes; and a layer can be
replaced because nobody above it is known to it.
"""

from __future__ import annotations

import ast
import gc
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from graphlib import CycleError, TopologicalSorter
from itertools import takewhile
from pathlib import Path

PACKAGES = ("crdt", "gossip", "node", "agent", "cli", "sim", "adapters", "bench", "tests")

MAY_IMPORT = {
    "crdt": frozenset[str](),
    "gossip": frozenset({"crdt"}),
    "node": frozenset({"crdt", "gossip"}),
    "agent": frozenset({"crdt", "gossip", "node"}),
    "cli": frozenset({"crdt", "gossip", "node", "agent"}),
    "sim": frozenset({"crdt", "gossip"}),
    "adapters": frozenset({"crdt", "gossip", "node", "agent"}),
    "bench": frozenset({"crdt", "gossip", "node", "agent", "cli", "sim", "adapters"}),
    "tests": frozenset(PACKAGES),
}
WITHOUT_RINGS = frozenset({"node", "agent", "cli"})
# Here only folders count, and not the files beside them: these know the folders that know them.
FOLDERS_WITHOUT_RINGS = frozenset({"gossip", "sim"})
# The folders inside `gossip`: which others each may import, beside the modules that are in none.
FOLDERS = {
    "wire": frozenset[str](),
    "members": frozenset({"wire"}),
    "probing": frozenset({"wire", "members"}),
    "replication": frozenset({"wire", "members"}),
    "messaging": frozenset({"wire", "members"}),
    "coordination": frozenset({"wire", "members"}),
}
# Whole nodes on a simulated network: the one place of `sim` that knows `node`.
LAYER_EXCEPTIONS = frozenset({("sim/app/", "node")})

# They use no private member of the others; `node/internal_api.py` has what they need of a node.
OUTER = ("agent/", "cli/", "adapters/", "bench/", "sim/app/")
# It measures the simulator without the parts that it takes out there.
OUTER_EXCEPTIONS = frozenset({"bench/sim.py"})

PURE = frozenset({"crdt", "gossip"})
# A list of what is allowed, because a list of what is not would always miss one. Add a module here
# when it reads no clock, no randomness, no environment and no file, and starts nothing.
PURE_MODULES = frozenset(
    "__future__ abc array base64 binascii bisect codecs collections contextlib copy dataclasses"
    " enum functools graphlib hashlib heapq hmac ipaddress itertools math operator re string struct"
    " textwrap types typing unicodedata weakref zlib msgpack nacl sortedcontainers".split()
)
# (module of ours, module, name): the contract fixes `time.time_ns` as the default of HybridClock's
# parameter `now`. The protocol hands its own clock in; only users of bare values get this one.
# A value that is used alone may be changed by several threads.
PURE_EXCEPTIONS = frozenset(
    {("crdt/clock.py", "time", "time_ns"), ("crdt/mutation_lock.py", "threading", "RLock")}
)
# What draws on the system's randomness inside PyNaCl: keys and nonces come from `entropy`.
DRAWS_ENTROPY = frozenset(
    "randombytes crypto_box_keypair crypto_sign_keypair crypto_kx_keypair generate".split()
)
DOES_IO = frozenset({"open", "print", "input", "breakpoint", "exec", "eval", "__import__"})
HASH_ORDER_EXCEPTIONS = frozenset({"sim/canaries/nondeterminism.py"})
"""What is planted there has to be found in another way."""
MACHINE_DEPENDENT = frozenset({"id", "hash"})
MACHINE_EXCEPTIONS = frozenset({("crdt/values.py", "id")})
"""It tells there whether two lists are one, and no result depends on more."""
# Whoever takes elements in any order and gives the same answer for each.
ORDER_FREE = frozenset("all any frozenset len max min set sorted sum".split())
# Whoever passes the order of its argument on.
ORDER_KEEPING = frozenset("dict enumerate filter iter list map reversed tuple zip".split())


@dataclass(frozen=True, slots=True)
class Module:
    """One parsed source file; `path` is relative to the root of the tree, with slashes."""

    path: str
    source: str
    tree: ast.Module

    @property
    def package(self) -> str:
        """The top folder."""
        return self.path.partition("/")[0]

    @property
    def name(self) -> str:
        """The dotted name under which it is imported."""
        return self.path.removesuffix(".py").replace("/", ".").removesuffix(".__init__")

    def parent(self, level: int) -> str:
        """The package that `level` leading dots of an import in this module mean; "" for none."""
        parts = self.path.split("/")
        return ".".join(parts[: len(parts) - level]) if level else ""

    def at(self, node: ast.AST, sentence: str) -> str:
        """The violation `sentence` at the place of `node`."""
        return f"{self.path}:{getattr(node, 'lineno', 1)}: {sentence}"


def read(root: Path) -> list[Module]:
    """Every module of ours below `root`, in order of path."""
    paths = sorted(path for package in PACKAGES for path in (root / package).rglob("*.py"))
    sources = [(path.relative_to(root).as_posix(), path.read_text("utf-8")) for path in paths]
    gc.disable()  # it would look through millions of nodes, again and again, and find no garbage
    try:
        return [Module(name, source, ast.parse(source, name)) for name, source in sources]
    finally:
        gc.enable()


def violations(modules: Sequence[Module]) -> list[str]:
    """What every check has to say, module by module, then about the tree as a whole."""
    each = [said for module in modules for check in CHECKS for said in check(module)]
    return [*each, *private_members(modules), *cycles(modules)]


def imports(module: Module) -> Iterator[tuple[ast.Import | ast.ImportFrom, str, str | None]]:
    """Each imported name as (statement, module, name or None for a whole module), where
    `coterie.gossip` is `gossip`, as its folder is called.
    """
    for node, source, name in written(module):
        if source == "coterie" and name in PACKAGES:
            yield node, name, None
        else:
            yield node, source.removeprefix("coterie."), name


def statements(node: ast.AST) -> Iterator[ast.AST]:
    """The statements within a node, at any depth: a tenth of all nodes."""
    for field in ("body", "orelse", "handlers", "finalbody", "cases"):
        within = getattr(node, field, None)
        for each in within if isinstance(within, list) else ():
            yield each
            yield from statements(each)


@cache
def nodes(module: Module) -> list[ast.AST]:
    """All nodes of a module."""
    return [*ast.walk(module.tree)]


@cache
def written(module: Module) -> list[tuple[ast.Import | ast.ImportFrom, str, str | None]]:
    """The same, with modules as the source names them."""
    found: list[tuple[ast.Import | ast.ImportFrom, str, str | None]] = []
    for node in statements(module.tree):
        if isinstance(node, ast.Import):
            found += [(node, alias.name, None) for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            source = ".".join(filter(None, [module.parent(node.level), node.module]))
            found += [(node, source, alias.name) for alias in node.names]
    return found


def one_name(module: Module) -> Iterator[str]:
    """Our packages are imported under the name that users have: `gossip` may be somebody else's,
    and in a checkout it is a second copy.
    """
    for node, source, _ in written(module):
        top = source.partition(".")[0]
        absolute = isinstance(node, ast.Import) or not node.level
        if absolute and top in PACKAGES and top != "tests":
            yield module.at(node, f"{top} is coterie.{top}")


def direction(module: Module) -> Iterator[str]:
    """Imports go one way through the house, also those that only a type checker follows."""
    for node, source, _ in imports(module):
        target = source.partition(".")[0]
        if target in PACKAGES and target != module.package:
            allowed = target in MAY_IMPORT[module.package] or any(
                module.path.startswith(folder) and target == excepted
                for folder, excepted in LAYER_EXCEPTIONS
            )
            if not allowed:
                yield module.at(node, f"{module.package} must not import {target}")


def folders(module: Module) -> Iterator[str]:
    """They go one way inside `gossip` too."""
    folder = module.path.split("/")[1]
    if module.package != "gossip" or folder not in FOLDERS:
        return
    for node, source, name in imports(module):
        target = f"{source}.{name}".removeprefix("gossip.").partition(".")[0]
        if target in FOLDERS and target not in (folder, *FOLDERS[folder]):
            yield module.at(node, f"gossip/{folder} must not import gossip/{target}")


def purity(module: Module) -> Iterator[str]:
    """The pure packages import nothing that touches the machine."""
    if module.package not in PURE:
        return
    for node, source, name in imports(module):
        top = source.partition(".")[0]
        if (module.path, source, name) in PURE_EXCEPTIONS or top in PACKAGES:
            continue
        if top == "random":
            if name != "Random":
                yield module.at(node, "only `from random import Random`: randomness is handed in")
        elif source == "nacl.utils" or (source, name) == ("nacl", "utils"):
            yield module.at(node, "nacl.utils draws randomness: use the entropy handed in")
        elif name in DRAWS_ENTROPY:
            yield module.at(node, f"{name} draws randomness: use the entropy handed in")
        elif top not in PURE_MODULES:
            yield module.at(node, f"{module.package} must not import {top}: it is not pure")


def calls(module: Module) -> Iterator[str]:
    """The pure packages call nothing whose answer depends on the process or the machine."""
    if module.package not in PURE:
        return
    for node in nodes(module):
        match node:
            case ast.Call(func=ast.Name(id=name)) if name in DOES_IO:
                yield module.at(node, f"{name}() does I/O")
            case ast.Call(func=ast.Name(id=name)) if name in MACHINE_DEPENDENT:
                if (module.path, name) not in MACHINE_EXCEPTIONS:
                    yield module.at(node, f"{name}() differs between processes")
            case ast.Call(func=ast.Name(id="Random"), args=[], keywords=[]):
                yield module.at(node, "Random() without a seed draws on the machine")
            case ast.Attribute(value=ast.Name(id="datetime"), attr="now" | "utcnow" | "today"):
                yield module.at(node, "datetime reads the wall clock: time is handed in")
            case ast.Attribute(attr=name) if name in DRAWS_ENTROPY:
                yield module.at(node, f"{name} draws randomness: use the entropy handed in")


def hash_order(module: Module) -> Iterator[str]:
    """The pure packages and the simulator never walk through a set in the order of its hashes.

    Only sets that are visible in the expression itself are found; what a variable holds is not.
    """
    if module.package not in {*PURE, "sim"} or module.path in HASH_ORDER_EXCEPTIONS:
        return
    forgiven = {
        comprehension
        for node in nodes(module)
        if isinstance(node, ast.Call) and called(node) in ORDER_FREE
        for comprehension in node.args
    }
    for node in nodes(module):
        if node not in forgiven and any(is_set(walked) for walked in walked_by(node)):
            yield module.at(node, "walks through a set in the order of hashes: sort it")


def walked_by(node: ast.AST) -> list[ast.expr]:
    """The expressions that `node` goes through in order, where the order shows."""
    match node:
        case ast.For(iter=walked) | ast.Starred(value=walked):
            return [walked]
        case ast.ListComp() | ast.GeneratorExp() | ast.DictComp():
            return [generator.iter for generator in node.generators]
        case ast.Call() if called(node) in ORDER_KEEPING | {"join", "extend", "fromkeys"}:
            return node.args
        case ast.Call(func=ast.Attribute(value=walked, attr="pop"), args=[]):
            return [walked]
    return []


def called(node: ast.Call) -> str:
    """The last part of the name of what is called."""
    match node.func:
        case ast.Name(id=name) | ast.Attribute(attr=name):
            return name
    return ""


def is_set(node: ast.expr) -> bool:
    """True for an expression that makes a set before our eyes."""
    match node:
        case ast.Set() | ast.SetComp() | ast.Call(func=ast.Name(id="set" | "frozenset")):
            return True
        case ast.BinOp(left=left, op=ast.BitOr() | ast.BitAnd() | ast.Sub() | ast.BitXor()):
            return is_set(left) or is_set(node.right)
    return False


def private_members(modules: Sequence[Module]) -> Iterator[str]:
    """The outer houses use no private member that a class of a house below them defines.

    Only its name tells where a member is defined. Those of `self` and `cls` are the class's own,
    and those of an imported module are Python's, such as `os._exit`.
    """
    defined: dict[str, set[str]] = defaultdict(set)
    for module in modules:
        if module.package != "tests":  # it is below no house, and half of all source
            defined[module.package].update(defined_by(module))
    for module in modules:
        if not module.path.startswith(OUTER) or module.path in OUTER_EXCEPTIONS:
            continue
        below = set[str]().union(
            *(defined[house] for house in {*MAY_IMPORT[module.package], "node"})
        )
        own = {"self", "cls", *(source for _, source, name in written(module) if name is None)}
        for node in nodes(module):
            match node:
                case ast.Attribute(value=ast.Name(id=name)) if name in own:
                    pass
                case ast.Attribute(attr=name) if name in below:
                    yield module.at(node, f"{name} is private to another house")


def defined_by(module: Module) -> Iterator[str]:
    """The private names of the methods and attributes of its classes."""
    for node in nodes(module):
        match node:
            case (
                ast.FunctionDef(name=name)
                | ast.AsyncFunctionDef(name=name)
                | ast.Attribute(value=ast.Name(id="self"), attr=name, ctx=ast.Store())
                | ast.AnnAssign(target=ast.Name(id=name))
            ) if name.startswith("_") and not name.startswith("__"):
                yield name


def cycles(modules: Sequence[Module]) -> Iterator[str]:
    """No module of ours reaches itself through imports, wherever in a file they stand. Neither does
    a folder in `WITHOUT_RINGS`, nor a file beside it, nor a folder in `FOLDERS_WITHOUT_RINGS`.
    """
    names = {module.name: module.path for module in modules}
    graph = {module.name: set[str]() for module in modules}
    beside: dict[str, dict[str, set[str]]] = defaultdict(lambda: defaultdict(set))
    for module in modules:
        for _, source, name in imports(module):
            submodule = f"{source}.{name}"
            target = submodule if submodule in names else source
            if target in names:
                graph[module.name].add(target)
                folder, ours, theirs = fork(module.path, names[target])
                house = folder.split("/")[0]
                files = [name for name in (ours, theirs) if name.endswith(".py")]
                if (house in WITHOUT_RINGS and "__init__.py" not in files) or (
                    house in FOLDERS_WITHOUT_RINGS and not files
                ):
                    beside[folder][ours].add(theirs)
    for place, edges in (("", graph), *sorted(beside.items())):
        try:
            TopologicalSorter(edges).prepare()
        except CycleError as error:
            yield f"import cycle{place and f' in {place}'}: " + " <- ".join(error.args[1])


def fork(one: str, other: str) -> tuple[str, str, str]:
    """The folder that two paths have in common, and what each has next there."""
    parts, others = one.split("/"), other.split("/")
    pairs = zip(parts[:-1], others[:-1], strict=False)
    same = len([*takewhile(lambda pair: pair[0] == pair[1], pairs)])
    return "/".join(parts[:same]), parts[same], others[same]


Check = Callable[[Module], Iterator[str]]
CHECKS: tuple[Check, ...] = (one_name, direction, folders, purity, calls, hash_order)
