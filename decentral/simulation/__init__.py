"""The path from Python objects to a result: setup, simulation and driver. This package writes no files."""
