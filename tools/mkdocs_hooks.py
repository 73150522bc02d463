"""MkDocs hooks for `make docs`, named in mkdocs.yml."""

import re

_FENCE = re.compile(r"^( *```\w+) +(?:needs=\w+ *)?(\S*)(?: needs=\w+)?$", re.MULTILINE)


def on_page_markdown(markdown: str, **_: object) -> str:
    """Convert the annotations on code fences, which MkDocs would reject, to valid syntax.

    In the manual, a fence's language may be followed by `needs=WORD` and a file name, for use by
    tests/helpers/manual/examples.py. This hook drops `needs=WORD`, and makes the file name the
    block's title.
    """
    return _FENCE.sub(lambda m: f'{m[1]} title="{m[2]}"' if m[2] else m[1], markdown)
