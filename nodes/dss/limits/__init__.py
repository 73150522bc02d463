"""Storages for the `limits` library, on which Flask-Limiter and SlowAPI are built.

The library has no entry points for storages, so import this module before you create a limiter. The
import registers the schemes `dss://` and `async+dss://`.

    import dss.limits

    limiter = Limiter(get_remote_address, storage_uri="dss://")
"""

from dss.limits.storage import AsyncDssStorage, DssStorage

__all__ = ["AsyncDssStorage", "DssStorage"]
