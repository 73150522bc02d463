"""A backend for Flask-Caching, which is also a cachelib cache, as Flask-Session needs.

    app.config["CACHE_TYPE"] = "dss.flask.DssCache"

Importing this package needs Flask-Caching.
"""

from dss.client_common import celery_scheme
from dss.flask.cache import DssCache
from dss.flask.sessions import MirroredSessions

__all__ = ["DssCache", "MirroredSessions"]

celery_scheme.register()
