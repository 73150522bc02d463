"""Carries a value through JSON, so that it arrives with its types or its sender gets an error.

A value travels as plain JSON, which any program can read, and optional *hints*: what JSON omits,
such as a model's unset fields or its subclass. The sender decodes its own output as the receiver
will, and compares the result with the original.

* `codec.py`: the entry points, which choose the hints and verify them.
* `unset_fields.py`: the hints that list the models' unset fields.
* `layouts.py`: the hints that name classes, for values that the annotation alone does not restore.
* `comparison.py`: decides whether a value has arrived as it was sent.
* `losses.py`: finds what a valid conversion loses, such as unknown keys and relationships.
* `conversion.py`: converts JSON to a type, with msgspec or pydantic.
* `reflection.py`: lists the classes in an annotation, and the parts of a value.
"""
