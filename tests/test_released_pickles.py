"""The pickles of every release still load. `released_pickles.py` created the samples."""

import copy
import io
import json
import pickle
import subprocess
import sys
from base64 import b64decode
from importlib import import_module
from pathlib import Path

import pytest

import coterie
from coterie._compat.old_names import FORMER_MODULES, RENAMED_MEMBERS, TOP_LEVEL
from coterie.crdt import CausalContext, HybridClock, PNCounter, Replicated
from coterie.gossip import Timing
from tests.released_pickles import UPDATES, describe

RELEASES = sorted(
    Path(__file__).with_name("vectors").glob("pickles/*.json"),
    key=lambda path: [int(part) for part in path.stem.split(".")],
)


class Unpickler(pickle.Unpickler):
    """Resolves the top-level packages of release 0.1.0, which name directories in a checkout."""

    def find_class(self, module, name):
        prefix = "coterie." if module.partition(".")[0] in TOP_LEVEL else ""
        return super().find_class(prefix + module, name)


def read_samples(release):
    return [(b64decode(data), state) for data, state in json.loads(release.read_text("utf-8"))]


def load(data):
    return Unpickler(io.BytesIO(data)).load()


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.stem)
def test_every_released_class_is_found_under_its_released_module(release):
    for data, state in read_samples(release):
        # Release 0.2.0 exported the protocol `Guard`, which had no instances.
        if state.get("class") not in (None, "Guard"):
            assert describe(load(data)) == state


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.stem)
def test_released_objects_load_with_their_state(release):
    for data, state in read_samples(release):
        if "class" not in state:
            sample = load(data)
            loaded, renamed = describe(sample), RENAMED_MEMBERS.get(type(sample).__name__, {})
            assert {name: loaded[renamed.get(name, name)] for name in state} == state, type(sample)


def test_value_of_the_first_release_keeps_replicating():
    values = [load(data) for data, state in read_samples(RELEASES[0]) if "bytes" in state]
    values = [value for value in values if isinstance(value, Replicated) and not value._prefix]
    assert len(values) == len(UPDATES)
    for value in values:
        other = value.fork("other")
        for delta in UPDATES[type(value).__name__](value):
            other.merge(delta)
        assert other.to_bytes() == value.to_bytes()


@pytest.mark.parametrize(
    "module",
    ["crdt.kernel", "coterie.gossip.statistics", "coterie.node.config", "coterie.sim.handle"],
)
def test_pickle_loads_before_coterie_is_imported(module, tmp_path):
    pickles = [data for release in RELEASES for data, _ in read_samples(release)]
    data = next(data for data in pickles if module.encode() in data)
    stubs = str(Path(coterie.__file__).parent / "_compat/last_on_path")
    program = f"import pickle, sys; sys.path.append({stubs!r}); pickle.load(sys.stdin.buffer)"
    subprocess.run([sys.executable, "-c", program], input=data, cwd=tmp_path, check=True)


def test_former_module_hides_no_current_module():
    for path in FORMER_MODULES:
        import_module(f"coterie.{path}")
        place = Path(coterie.__file__).parent.joinpath(*path.split("."))
        assert not place.with_suffix(".py").exists()
        assert not (place / "__init__.py").exists()


def test_objects_of_this_release_can_be_copied():
    value = PNCounter("a")
    for sample in (
        value.increment(),
        value,
        CausalContext([("a", 2, 3)]),
        HybridClock(),
        Timing.lan(),
    ):
        assert describe(copy.copy(sample)) == describe(sample)


def test_subclass_may_return_its_state_as_a_dict():
    class LabelledClock(HybridClock):
        def __getstate__(self):
            return {"label": "a"}

    assert copy.copy(LabelledClock()).label == "a"
