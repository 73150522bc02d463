"""The API reference: the descriptions and examples in `/openapi.json` and `/docs`.

A node imports this package only when one of those two routes is first requested. Each description
is written in only one place. A field is described by its attribute docstring, and a schema by its
class docstring. An operation's summary, query parameters and headers are in its `Route` struct. Its
longer description and its examples are in this package, and so are its id and the types of its
parameters (signatures.py).
"""
