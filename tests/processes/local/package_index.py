"""A local package index with small stub packages under the names of the real dependencies.

With it, `make up` runs offline and in seconds, using the project's real Makefile and pyproject.toml
and the real pip. `setuptools` is a stub too, with just enough of a build backend to install this
project.
"""

import base64
import hashlib
import re
import tomllib
import zipfile
from pathlib import Path

ROOT = Path(__file__).parents[3]
FILES = 40
"""The number of files per package: enough to interrupt an installation in the middle of one."""

BACKEND = r"""
import pathlib, runpy, sys, tomllib
sys.path.insert(0, HELPERS)
from package_index import wheel

def build_editable(folder, config_settings=None, metadata_directory=None):
    code = [str(pathlib.Path(name).absolute()) for name in ("nodes", "operator")]
    return build(folder, {"__editable__.pth": "\n".join(code) + "\n"})

def build_wheel(folder, config_settings=None, metadata_directory=None):
    return build(folder, {
        str(path.relative_to(top)): path.read_text()
        for top in ("nodes", "operator") for path in pathlib.Path(top).rglob("*.py")
    })

def build(folder, files):
    project = tomllib.loads(pathlib.Path("pyproject.toml").read_text())["project"]
    metadata = [f"Requires-Dist: {each}" for each in project["dependencies"]]
    for extra, needed in project["optional-dependencies"].items():
        metadata.append(f"Provides-Extra: {extra}")
        metadata += [f'Requires-Dist: {each}; extra == "{extra}"' for each in needed]
    scripts = [f"{name}={what}" for name, what in project["scripts"].items()]
    files["ENTRY"] = "\n".join(["[console_scripts]", *scripts]) + "\n"
    version = runpy.run_path("nodes/dss/__init__.py")["__version__"]
    return wheel(pathlib.Path(folder), project["name"], version, metadata, files)
"""


def wheel(folder: Path, name: str, version: str, metadata: list[str], files: dict[str, str]) -> str:
    """Write a wheel to `folder`, and return its file name.

    `files` maps each path in the wheel to its text. The key "ENTRY" means entry_points.txt.
    """
    plain = re.sub(r"[-_.]+", "_", name).lower()
    info = f"{plain}-{version}.dist-info"
    contents = {
        (f"{info}/entry_points.txt" if path == "ENTRY" else path): text
        for path, text in files.items()
    }
    head = ["Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}", *metadata]
    contents[f"{info}/METADATA"] = "\n".join(head) + "\n"
    contents[f"{info}/WHEEL"] = "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n"
    record = "".join(
        f"{path},sha256={_digest(text)},{len(text.encode())}\n" for path, text in contents.items()
    )
    made = f"{plain}-{version}-py3-none-any.whl"
    with zipfile.ZipFile(folder / made, "w") as archive:
        for path, text in contents.items():
            archive.writestr(path, text)
        archive.writestr(f"{info}/RECORD", record + f"{info}/RECORD,,\n")
    return made


def _digest(text: str) -> str:
    digest = hashlib.sha256(text.encode()).digest()
    return base64.urlsafe_b64encode(digest).rstrip(b"=").decode()


def module_of(requirement: str) -> str:
    """Return a requirement's module name, such as `google_crc32c` for `google-crc32c>=1.5`."""
    name = re.match(r"[A-Za-z0-9._-]+", requirement)
    assert name is not None
    return name.group().replace("-", "_").lower()


def make_index(folder: Path) -> list[str]:
    """Write stub wheels to `folder`, and return the module names of DSS's required dependencies."""
    folder.mkdir()
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    modules = [module_of(each) for each in project["dependencies"]]
    parts = {f"part_{number}.py": f"{number}\n" * 200 for number in range(FILES)}
    for module in [*modules, *map(module_of, project["optional-dependencies"]["load"])]:
        imports = "".join(f"from . import part_{number}\n" for number in range(FILES))
        files = {f"{module}/{name}": text for name, text in parts.items()}
        wheel(folder, module, "99.0", [], {f"{module}/__init__.py": imports, **files})
    backend = BACKEND.replace("HELPERS", repr(str(Path(__file__).parent)))
    files = {"setuptools/__init__.py": "", "setuptools/build_meta.py": backend}
    wheel(folder, "setuptools", "99.0", [], files)
    return modules
