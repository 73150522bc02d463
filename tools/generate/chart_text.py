"""Convert Kubernetes objects into Helm templates.

The objects may contain these placeholders:

    name: $.Values.x      sets `name` to the value, or omits the key if the value is empty
    $more: $.Values.x     merges the value's entries into the enclosing mapping
    $x                    as a value or list item, is replaced by the text block named `x`
"""

import json
import re
import textwrap
from typing import Any

import yaml

from dss.deploy.kube.names import Object


def template(*documents: Object, **blocks: str) -> str:
    """Render documents as a Helm template, replacing each `$x` line with `blocks["x"]`."""
    text = "---\n".join(dump(document) for document in documents)
    for name, block in blocks.items():
        line = re.search(rf"^( *)(?:- |\S+: )\${name}\n", text, re.MULTILINE)
        assert line is not None, name
        text = text.replace(line[0], textwrap.indent(block, line[1]))
    return re.sub(r"^( *)(\S+): (\$\.Values\.\S+)$", _value, text, flags=re.MULTILINE)


def _value(line: re.Match[str]) -> str:
    indent, key, value = line.groups()
    head, inner = f"{indent}{key}:\n", f"{indent}  "
    if key == "$more":
        head, inner = "", indent
    return (
        f"{indent}{{{{- with {value} }}}}\n{head}"
        f"{inner}{{{{- toYaml . | nindent {len(inner)} }}}}\n{indent}{{{{- end }}}}"
    )


def when(condition: str, text: str, otherwise: str = "") -> str:
    """Wrap `text` in a Helm `if` block, with an optional `else` branch."""
    if otherwise:
        otherwise = f"{{{{- else }}}}\n{otherwise}"
    return f"{{{{- if {condition} }}}}\n{text}{otherwise}{{{{- end }}}}\n"


def dump(document: object) -> str:
    """Serialize a document as YAML, preserving the order of keys."""
    # Round-trip through JSON, because PyYAML emits aliases for objects that occur twice.
    plain = json.loads(json.dumps(document))
    text: str = yaml.dump(plain, Dumper=_Dumper, sort_keys=False, width=4096, allow_unicode=True)
    return text


class _Dumper(yaml.SafeDumper):
    """A YAML dumper that writes multi-line strings as literal blocks."""


def _text(dumper: yaml.SafeDumper, text: str) -> Any:
    style = "|" if "\n" in text else None
    return dumper.represent_scalar("tag:yaml.org,2002:str", text, style=style)


_Dumper.add_representer(str, _text)
