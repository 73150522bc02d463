"""The application's own work, on text files whose pages are separated by form feeds.

A step or a task can run twice, so each function here is idempotent.
"""

import os
from dataclasses import dataclass
from pathlib import Path

from dss.client import Reject


@dataclass(frozen=True)
class Document:
    tenant: str
    name: str

    def path(self, suffix: str = "") -> Path:
        return Path(os.environ.get("DOCUMENTS", "documents"), self.tenant, self.name + suffix)


def split(document: Document) -> list[int]:
    """Return the numbers of the pages."""
    return list(range(1, len(_pages(document)) + 1))


def recognize(document: Document, page: int) -> str:
    """Return a page's text. A real application would call an OCR service."""
    text = _pages(document)[page - 1].strip()
    if not text:
        raise Reject(f"page {page} is blank")
    return text.upper()


def write_draft(document: Document, texts: list[str]) -> None:
    document.path(".draft").write_text("\n".join(texts))


def combine(document: Document, texts: list[str], reviewer: str) -> Path:
    published = document.path(".published")
    published.write_text("\n".join([*texts, f"Approved by {reviewer}\n"]))
    document.path(".draft").unlink(missing_ok=True)
    document.path(".notice").unlink(missing_ok=True)
    return published


def clean_up(document: Document, reason: str) -> None:
    """Withdraw the draft, and leave a notice. Keep the original, which a redrive needs."""
    document.path(".draft").unlink(missing_ok=True)
    if document.path().exists():
        document.path(".notice").write_text(reason)


def _pages(document: Document) -> list[str]:
    try:
        return document.path().read_text().split("\f")
    except FileNotFoundError:
        raise Reject(f"{document.path()} does not exist") from None
