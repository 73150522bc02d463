"""Finds the steps of a cron expression that cannot mean what they say.

A step restarts with each hour, day or other period. Cron parsers accept `*/90` as minutes all the
same, and run it every 60 minutes.
"""

from typing import Final, NamedTuple


class _Field(NamedTuple):
    name: str
    first: int
    last: int
    period: int
    """How many values the field cycles through. Sunday is both 0 and 7."""
    value_names: str = ""

    def number_of(self, text: str) -> int | None:
        names = self.value_names.split()
        if text in names:
            return self.first + names.index(text)
        return int(text) if text.isdecimal() else None


_FIELDS: Final = (
    _Field("second", 0, 59, 60),
    _Field("minute", 0, 59, 60),
    _Field("hour", 0, 23, 24),
    _Field("day of the month", 1, 31, 31),
    _Field("month", 1, 12, 12, "jan feb mar apr may jun jul aug sep oct nov dec"),
    _Field("day of the week", 0, 7, 7, "sun mon tue wed thu fri sat"),
)


def step_problem(expression: str) -> str | None:
    """Describe the first misleading step of an expression with five or six fields, if it has one.

    Other mistakes are left to the parser.
    """
    texts = expression.lower().split()
    if len(texts) == len(_FIELDS) and texts[0] == "*" and texts[-1].startswith("*/"):
        return (
            f"{texts[-1]!r} selects days of the week, on which the task would run every second. "
            "With six fields, the seconds come first"
        )
    for field, text in zip(reversed(_FIELDS), reversed(texts), strict=False):
        for term in text.split(","):
            if _is_beyond_range(field, term):
                return (
                    f"the step of {term!r} goes beyond its range, so it selects only one "
                    f"{field.name}. Use a smaller step, or list the values"
                )
    return None


def _is_beyond_range(field: _Field, term: str) -> bool:
    span, _, step_text = term.partition("/")
    # A step of a whole period, as in `*/60`, does repeat at the interval that it names.
    if not step_text.isdecimal() or int(step_text) in (1, field.period):
        return False
    if span in ("l", "lw"):  # the last day or weekday of the month
        return True
    first_text, _, last_text = span.partition("-")
    first = field.first if span in ("*", "?") else field.number_of(first_text)
    last = field.number_of(last_text) if last_text else field.last
    return first is not None and last is not None and first <= last < first + int(step_text)
