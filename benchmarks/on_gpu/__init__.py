"""The workloads and the contestants of benchmarks/gpu.py."""
