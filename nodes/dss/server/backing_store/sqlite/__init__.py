"""The backing store in a SQLite file, for cache nodes on one machine."""
