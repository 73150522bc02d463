"""Benchmarks at the limits: overload, added nodes, large transfers and slow links."""
