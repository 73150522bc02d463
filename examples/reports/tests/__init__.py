"""The tests drop all tables, so they replace DATABASE_URL before the application is imported."""

import os

os.environ["DATABASE_URL"] = os.environ["TEST_DATABASE_URL"]
os.environ["QUERY_DELAY_S"] = "0"
