"""The compiler that users get, for tests that depend on it. tests/conftest.py may select a quicker one."""

from importlib.metadata import version

USUAL_COMPILER = {"xla_cpu_use_fusion_emitters": True} if version("jaxlib").startswith("0.10.") else {}
"""The ``compiler_options`` of ``jax.jit`` that restore XLA's default code generator."""
