"""Carries a value through JSON, so that it arrives as it was sent, or a call fails.

A value travels as plain JSON, which any program can read, and *hints*: what JSON omits. The sender
decodes its own output, and compares the result with the original. A receiver whose annotation
differs from the sender's also checks that it knows all classes and set fields of the value.

* `codec.py`: the entry points, which choose the hints and verify them.
* `comparison.py`: the sender's check.
* `outlines.py`: a quick form of that check, for a model with the shape of an earlier one.
* `versions.py`: the receiver's check, and the hints that it needs.
* `unset_fields.py`: the hints that list the unset fields.
* `time_zones.py`: the hints that name the time zones.
* `layouts.py`: the hints that rebuild a value which the annotation alone does not restore.
* `subclasses.py`: keeps the fields of a subclass that the annotation does not name in the process.
* `conversion.py`: converts JSON to a type, with msgspec or pydantic.
* `table_rows.py`: converts the fields of SQLModel's rows, which pydantic leaves as JSON.
* `reflection.py`: lists the classes in an annotation, and the parts of a value.
"""
