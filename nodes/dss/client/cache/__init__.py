"""The cache: reads and writes, single-flight loading, and the near cache."""
