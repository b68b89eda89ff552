"""The compiler that users get, for tests that depend on it. tests/conftest.py may
select a quicker one.
"""

from importlib.metadata import version

import jax


def usual_jit(function, **options):
    """Apply ``jax.jit`` with XLA's default code generator."""
    if version("jaxlib").startswith("0.10."):
        options["compiler_options"] = {"xla_cpu_use_fusion_emitters": True}
    return jax.jit(function, **options)
