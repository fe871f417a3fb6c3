"""The recipes of "Changing the shape of data" lose nothing when two versions write in turn."""

import subprocess
import sys
from types import SimpleNamespace

import pytest
from pydantic import BaseModel, Field

from coterie.sim.app import SimulatedCluster, run
from tests.manual import ROOT

PAGE = ROOT / "docs" / "how-to" / "changing-data.md"
OLD_MODEL = 'class OldAccount(BaseModel, extra="allow"):'
DEFAULT_OLD_MODEL = "class OldAccount(BaseModel):"
SERIALIZATION_ALIAS = ', serialization_alias="credit"'


def read_recipe(heading, old="", new=""):
    """Return the program under `heading`, with the text `old` replaced by `new`."""
    section = PAGE.read_text("utf-8").split(f"\n## {heading}\n")[1]
    source = section.split("```python\n")[1].partition("```")[0]
    assert old in source
    return source.replace(old, new)


def load_recipe(heading, old="", new=""):
    """Return the definitions of a recipe, without starting its node."""
    names = {"__name__": __name__}
    exec(read_recipe(heading, old, new).partition("\nwith BlockingNode")[0], names)
    return SimpleNamespace(**names)


def simulate(scenario):
    async def main():
        async with SimulatedCluster(2) as cluster:
            await cluster.converged()
            return await scenario(cluster)

    return run(main).value


def write_in_turn(stored, *turns):
    """Let two members edit the entry `stored` alternately, and return its final stored form.

    Each turn is a model, one of its fields, and a function from the field's value to the next.
    """

    async def scenario(cluster):
        cluster["n1"].map("accounts")["ann"] = stored
        for number, (model, field, edit) in enumerate(turns):
            await cluster.converged()
            accounts = cluster[f"n{number % 2}"].map("accounts", type=model)
            account = accounts["ann"]
            setattr(account, field, edit(getattr(account, field)))
            accounts["ann"] = account
        await cluster.converged()
        return cluster["n0"].map("accounts")["ann"]

    return simulate(scenario)


def add(amount):
    return lambda value: value + amount


def test_added_field_survives_writes_of_the_old_model():
    recipe = load_recipe("Add a field")
    turns = [(recipe.NewAccount, "currency", add("!")), (recipe.OldAccount, "credit", add(1))]
    assert write_in_turn({"credit": 0}, *turns * 2) == {"credit": 2, "currency": "EUR!!"}


def test_model_with_default_options_needs_a_release_before_a_field_is_added():
    recipe = load_recipe("Add a field")
    first = load_recipe("Add a field", OLD_MODEL, DEFAULT_OLD_MODEL).OldAccount
    turns = [(recipe.OldAccount, "credit", add(10)), (first, "credit", add(1))]
    assert write_in_turn({"credit": 0}, *turns * 2) == {"credit": 22}
    turns = [(recipe.NewAccount, "currency", add("!")), (first, "credit", add(1))]
    with pytest.raises(ValueError, match="would erase"):
        write_in_turn({"credit": 0}, *turns)


@pytest.mark.parametrize("old_model", [DEFAULT_OLD_MODEL, OLD_MODEL])
def test_renamed_field_keeps_the_updates_of_both_models(old_model):
    recipe = load_recipe("Rename a field", DEFAULT_OLD_MODEL, old_model)
    turns = [(recipe.NewAccount, "balance", add(10)), (recipe.OldAccount, "credit", add(1))]
    assert write_in_turn({"credit": 0}, *turns * 2) == {"credit": 22}
    assert recipe.NewAccount(balance=3).balance == 3


def test_later_release_changes_the_stored_key_without_loss():
    new = load_recipe("Rename a field").NewAccount
    later = load_recipe("Rename a field", SERIALIZATION_ALIAS, "").NewAccount
    turns = [(new, "balance", add(1)), (later, "balance", add(10))]
    assert write_in_turn({"credit": 0}, *turns * 2) == {"balance": 22}


def test_retyped_field_keeps_the_updates_of_both_rollouts():
    recipe = load_recipe("Change the type of a field")
    turns = [(recipe.InterimAccount, "email", add("i")), (recipe.OldAccount, "email", add("o"))]
    stored = write_in_turn({"email": "a"}, *turns * 2)
    assert stored == {"email": "aioio"}
    turns = [(recipe.NewAccount, "email", add(["n"])), (recipe.InterimAccount, "email", add(["i"]))]
    assert write_in_turn(stored, *turns * 2) == {"email": ["aioio", "n", "i", "n", "i"]}


def test_watch_gets_past_entries_of_a_new_model():
    recipe = load_recipe("Skip entries that do not fit")

    class NewAccount(BaseModel):
        credit: list[int]

    async def scenario(cluster):
        old = cluster["n0"].map("accounts", type=recipe.Account)
        new = cluster["n1"].map("accounts", type=NewAccount)
        new["ann"] = NewAccount(credit=[1])
        old["bob"] = recipe.Account(credit=2)
        accounts = {"outdated": recipe.Account(credit=0)}

        async def read_credits():
            await cluster.converged()
            recipe.apply(await changes.get(), accounts)
            return {key: account.credit for key, account in accounts.items()}

        with cluster["n0"].watch("accounts", exact=True) as changes:
            assert await read_credits() == {"bob": 2}
            with pytest.raises(ValueError, match="key 'ann' of the map 'accounts'"):
                list(old.values())
            new["bob"] = NewAccount(credit=[3])
            assert await read_credits() == {}
            old["ann"] = recipe.Account(credit=4)
            assert await read_credits() == {"ann": 4}
            del new["ann"]
            assert await read_credits() == {}

    simulate(scenario)


def test_parse_reads_the_stored_form_of_strict_and_aliased_fields():
    class Account(BaseModel, strict=True):
        credit: tuple[int, int] = Field(alias="Credit")

    parse = load_recipe("Skip entries that do not fit").parse
    parse.__globals__["Account"] = Account
    assert parse("ann", {"credit": [1, 2]}) == Account(Credit=(1, 2))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("", "", "3 passed"),
        (OLD_MODEL, DEFAULT_OLD_MODEL, "would erase the stored fields"),
        (SERIALIZATION_ALIAS, "", "does not fit OldAccount"),
    ],
    ids=["as written", "erased field", "unreadable entry"],
)
def test_rollout_test_fails_only_for_incompatible_models(tmp_path, old, new, expected):
    (tmp_path / "test_rollout.py").write_text(read_recipe("Test a rollout", old, new), "utf-8")
    command = [sys.executable, "-m", "pytest", "-x"]
    done = subprocess.run(
        command, cwd=tmp_path, capture_output=True, text=True, timeout=240, check=False
    )
    assert expected in done.stdout
