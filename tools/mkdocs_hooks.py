"""MkDocs hooks for `make docs`, named in mkdocs.yml."""

from __future__ import annotations

import re

_FENCE = re.compile(r"^( *```\w+) +(?:needs=\w+ *)?(\S*)(?: needs=\w+)?$", re.MULTILINE)


def on_page_markdown(markdown: str, **_: object) -> str:
    """Rewrite the extra words on a code fence's opening line, which MkDocs would reject.

    The words follow the language name. GitHub ignores them, and the tests of the manual's examples
    read them (tests/helpers/manual.py). A `needs=` word is dropped, and a file name becomes the
    title of the code block.
    """
    return _FENCE.sub(lambda m: f'{m[1]} title="{m[2]}"' if m[2] else m[1], markdown)
