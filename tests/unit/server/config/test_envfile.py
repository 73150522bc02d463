"""The `.env` parser: Compose's rules, with line numbers."""

from pathlib import Path

import pytest

from dss.server.config.envfile import parse_env, read_env_file
from helpers.inputs.envfile_cases import SHELL, VALUES


@pytest.mark.parametrize(("text", "value"), VALUES, ids=[text for text, _ in VALUES])
def test_setting__has_the_value_compose_gives_it(text: str, value: str) -> None:
    env = parse_env(f"B=bee\nEMPTY=\n{text}\n", environ=SHELL)
    assert env.faults == ()
    assert env.values["A"] == value


def test_lines__are_those_where_the_assignment_starts() -> None:
    env = parse_env("# one\r\n\r\nA='x\r\ny'\r\nB=2\r\n")
    assert env.lines == {"A": 3, "B": 5}
    assert env.values == {"A": "x\r\ny", "B": "2"}


FAULTS = [
    ("what is this", 1, 'expected NAME=value, found "what is this"'),
    ("\n=1", 2, 'expected NAME=value, found "="'),
    ("A='open\nB=1", 1, "A: the value has no closing '"),
    ("A=${B", 1, "A: expected ${NAME} after '${'; a literal dollar sign is $$"),
    ("A=${NONE:?give one}", 1, "A: NONE is not set: give one"),
    ("A='x' y", 1, "A: expected nothing after the closing '"),
    (
        'A="[{"id": 1}]"', 1, 'A: expected nothing after the closing ". Put JSON in single '
        "quotes, or leave it unquoted",
    ),
    (
        "A=abc$def", 1, "A: $def is not set, so Compose replaces it with nothing: for a literal "
        "dollar sign, write $$ or use single quotes",
    ),
    ("A=${B:-x", 1, "A: expected '}' after '${NAME'; a literal dollar sign is $$"),
    ("A=" + "${B:-" * 2_000 + "}" * 2_000, 1, "A: references are nested too deeply"),
]  # fmt: skip


@pytest.mark.parametrize(("text", "line", "message"), FAULTS)
def test_unreadable_line__fault_with_its_number(text: str, line: int, message: str) -> None:
    [fault] = parse_env(text).faults
    assert (fault.line, fault.message) == (line, message)


def test_file__read_with_byte_order_mark_and_bounded(tmp_path: Path) -> None:
    path = tmp_path / ".env"
    path.write_bytes(b"\xef\xbb\xbfA=1\n")
    assert read_env_file(path).values == {"A": "1"}
    path.write_bytes(b"#" * (1024 * 1024 + 1))
    with pytest.raises(ValueError, match=r"not an \.env file"):
        read_env_file(path)


def test_line_after_a_fault__is_read() -> None:
    env = parse_env("A=$none\nwhat is this\nB=2\n")
    assert [fault.line for fault in env.faults] == [1, 2]
    assert env.values == {"B": "2"}


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "cp1252"])
def test_another_encoding__named_as_the_cause(encoding: str, tmp_path: Path) -> None:
    path = tmp_path / ".env"
    path.write_text("A=ë\n" if encoding == "cp1252" else "A=1\n", encoding=encoding)
    with pytest.raises(ValueError, match=r"not UTF-8 text\. Save it as UTF-8"):
        read_env_file(path)


def test_cr_line_endings__named_as_the_cause(tmp_path: Path) -> None:
    path = tmp_path / ".env"
    path.write_bytes(b"# settings\rA=1\r")
    with pytest.raises(ValueError, match="lines end with CR alone"):
        read_env_file(path)
