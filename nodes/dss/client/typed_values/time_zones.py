"""Records the named time zones of a value's datetimes, and gives them back to the decoded copy.

JSON has only the UTC offset. With a fixed offset, "the same time tomorrow" would be an hour off
across a change of daylight saving time.
"""

import zlib
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from datetime import datetime, time
from typing import Any, Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import msgspec

from dss.client.json_text import unchecked_json
from dss.client.pydantic_models import is_model
from dss.client.typed_values.reflection import SETS, is_record, parts_of


class Zones(msgspec.Struct, omit_defaults=True):
    """The zones of a value's aware datetimes. If it is empty, all have fixed offsets."""

    name: str = ""
    """The zone of all those datetimes, if they have the same one."""
    parts: dict[str, Zones] = {}
    """Otherwise, the zones by field name, index, key or `_label`."""


_FIXED: Final = Zones()


def zone_name(moment: datetime | time) -> str:
    """Return the name of a datetime's zone, or "" if it has none."""
    return (moment.tzinfo.key or "") if isinstance(moment.tzinfo, ZoneInfo) else ""


def find_zones(value: Any, name_of: Callable[[datetime], str] = zone_name) -> Zones | None:
    """Return the zones in a value, or None if no datetime has a named one."""
    zones = _find(value, name_of)
    return None if zones == _FIXED else zones


def _find(value: Any, name_of: Callable[[datetime], str]) -> Zones | None:
    """Return None for a value without aware datetimes."""
    if isinstance(value, datetime):
        return None if value.tzinfo is None else Zones(name_of(value))
    found = {name: zones for name, part in _all_parts(value) if (zones := _find(part, name_of))}
    first = next(iter(found.values()), None)
    if first is None or (not first.parts and all(zones == first for zones in found.values())):
        return first
    return Zones(parts={name: zones for name, zones in found.items() if zones != _FIXED})


def _all_parts(value: Any) -> Iterator[tuple[str, Any]]:
    yield from parts_of(value)
    if isinstance(value, (Mapping, *SETS)):
        yield from ((_label(item), item) for item in value if not isinstance(item, str | int))


def _label(item: Any) -> str:
    """Return a name for a set's item or a dict's key, which has no position."""
    try:
        return f"#{zlib.crc32(unchecked_json(item)):x}"
    except TypeError:  # Only its annotation can encode an item such as a `Fraction`.
        return "#"


def with_zones(value: Any, zones: Zones | None) -> Any:
    """Return a value that was just decoded with its zones. Records are changed in place."""
    if zones is None:
        return value
    if type(value) is datetime:
        return _in_zone(value, zones.name) if zones.name else value

    def restore(name: str, part: Any) -> Any:
        return with_zones(part, zones if zones.name else zones.parts.get(name))

    def restore_item(item: Any) -> Any:
        return item if isinstance(item, str | int) else restore(_label(item), item)

    if is_record(type(value)):
        for name, part in list(parts_of(value)):
            if (restored := restore(name, part)) is not part:
                _set_field(value, name, restored)
    elif isinstance(value, dict):
        entries = {restore_item(key): restore(str(key), part) for key, part in value.items()}
        value.clear()
        value.update(entries)
    elif isinstance(value, SETS):
        return type(value)(map(restore_item, value))
    elif isinstance(value, tuple):
        items = (restore(str(index), item) for index, item in enumerate(value))
        return tuple.__new__(type(value), items)
    elif isinstance(value, list | deque):
        for index, item in enumerate(list(value)):
            value[index] = restore(str(index), item)
    return value


def _set_field(record: Any, name: str, part: Any) -> None:
    """Set a field even if the record is frozen, without validators and without marking it set."""
    if is_model(type(record)):
        fields = vars(record) if name in vars(record) else record.__pydantic_extra__
        fields[name] = part
    elif isinstance(record, msgspec.Struct):
        msgspec.structs.force_setattr(record, name, part)
    else:
        object.__setattr__(record, name, part)


def _in_zone(moment: datetime, name: str) -> datetime:
    if isinstance(moment.tzinfo, ZoneInfo):
        return moment  # A validator has chosen this zone.
    try:
        zone = ZoneInfo(name)
    except ZoneInfoNotFoundError, ValueError, OSError:
        raise msgspec.ValidationError(
            f"the time zone {name!r:.60} is unknown here: install the package tzdata"
        ) from None
    # `astimezone` would move a time in the hour that the clocks skip.
    for fold in (0, 1):
        candidate = moment.replace(tzinfo=zone, fold=fold)
        if candidate.utcoffset() == moment.utcoffset():
            return candidate
    return moment  # The sender has other rules for the zone. The instant and offset still hold.
