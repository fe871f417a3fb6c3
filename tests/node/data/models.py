"""The classes of the typed values in the tests."""

import html
from datetime import UTC, datetime
from typing import Annotated

from pydantic import (
    AfterValidator,
    AliasChoices,
    BaseModel,
    Field,
)

Escaped = Annotated[str, AfterValidator(html.escape)]


class Box[T](BaseModel):
    item: T


class Quota(BaseModel, frozen=True):
    calls: int = 5


class Account(BaseModel):
    name: str = Field(alias="login")
    display_name: str = Field(alias="name")
    labels: dict[str, str] = {}


class Swapped(BaseModel):
    a: int = Field(alias="b")
    b: int = Field(validation_alias=AliasChoices("a", "c"))


ACCOUNT = Account(login="u1", name="User One")

NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)


class Flag(BaseModel):
    percent: int = Field(ge=0)
