"""The API reference: the descriptions and examples in `/openapi.json` and `/docs`.

A node imports this package only when one of those two routes is first requested. Each description
is written in only one place. A field is described by its attribute docstring, and a schema by its
class docstring. An operation's id, summary, parameters and headers are in its `Route` record. Its
longer description and its examples are in this package.
"""
