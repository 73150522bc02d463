"""Lines of a `.env` file and the values that Compose gives them."""

from __future__ import annotations

VALUES = [
    ("A=1", "1"),
    ("A = 1 ", "1"),
    ("export A=1", "1"),
    ("A=", ""),
    ("A=a b # comment", "a b"),
    ("A=a#b", "a#b"),
    ("A= # comment", "# comment"),
    ("A='a # b' # c", "a # b"),
    ("A='$HOME \\n'", "$HOME \\n"),
    ("A='it\\'s'", "it's"),
    ('A="a\\nb\\"c"', 'a\nb"c'),
    ('A="x${B}y"', "xbeey"),
    ("A=${B}/$B", "bee/bee"),
    ("A=${NONE:-d}${NONE-e}${EMPTY:-f}${EMPTY-g}", "def"),
    ("A=${B:?x}${B:+alt}${EMPTY:+alt}${EMPTY+set}", "beealtset"),
    ("A: 1", "1"),
    ("A=$$B", "$B"),
    ('A="\\$B"', "$B"),
    ('A=[{"id": "lock-1", "port": 8000}]', '[{"id": "lock-1", "port": 8000}]'),
    ("A='[\n  1\n]'", "[\n  1\n]"),
    ("A=1\nA=2", "2"),
    ("A=32\t# no comment", "32\t# no comment"),
    ("A=32\t # comment", "32"),
    ("A=a\u00a0", "a"),
    ("A='C:\\\\'", "C:\\\\"),
    ('A="\\0101\\x41\\a"', "A\\x41\a"),
    ('A="x\r\ny"', "x\r\ny"),
    ("A=$SHELLS/${SHELLS-x}", "sh/sh"),
    ("A=${NONE:-{}}", "{}"),
    ("A=${NONE:-${B}}-${NONE-$B}", "bee-bee"),
    ("A=a$1b$ c", "a$1b$ c"),
    ("C=\nA=1", "1"),
]
SHELL = {"SHELLS": "sh"}
"""The shell environment that VALUES assumes. tests/compose checks VALUES against real Compose."""
