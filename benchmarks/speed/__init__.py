"""The measurements of ``benchmarks/bench.py``. Each is a function of ``(table, quick)``."""
