"""The models of requests, responses, task arguments and cached values."""

from typing import Annotated
from uuid import UUID

from pydantic import BaseModel, Field, field_validator

Line = Annotated[str, Field(min_length=1, max_length=100, pattern=r"^[^\x00-\x1f]*$")]
Year = Annotated[int, Field(ge=2000, le=2100)]


class ReportSettings(BaseModel, from_attributes=True):
    title: Line
    year: Year
    region: Line | None = Field(default=None, description="null selects all regions.")
    nightly: bool = False


class ReportChanges(BaseModel, extra="forbid"):
    """The body of a PATCH. A setting that is left out keeps its value."""

    title: Line | None = None
    year: Year | None = None
    region: Line | None = None
    nightly: bool | None = None

    @field_validator("title", "year", "nightly")
    @classmethod
    def refuse_null(cls, value: object) -> object:
        if value is None:
            raise ValueError("only region can be null")
        return value


class SavedReport(ReportSettings):
    id: UUID


class Region(BaseModel, from_attributes=True):
    name: str
    sales: int


class Build(BaseModel):
    """The part of a task's status that a user may see."""

    state: str
    final: bool
    percent: int
    problem: str | None
