"""The backing store in Redis or Valkey: one server, Sentinels, or a pair that DSS fails over."""
