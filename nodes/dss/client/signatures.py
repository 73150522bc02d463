"""Signatures of user functions, for the decorators that bind their arguments."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable


def signature_of(function: Callable[..., object]) -> inspect.Signature:
    """Return the function's signature, even if its annotations cannot be resolved.

    Since Python 3.14, `inspect.signature` evaluates lazy annotations. That raises NameError for a
    type that is imported under `TYPE_CHECKING` or defined later. Such names become `ForwardRef`s.
    """
    if sys.version_info >= (3, 14):
        from annotationlib import Format

        return inspect.signature(function, annotation_format=Format.FORWARDREF)
    return inspect.signature(function)
