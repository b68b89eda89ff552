"""Every use of another package's private API. ``tests/project/test_compat.py`` has a test for each.

Importing this module imports none of these packages.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import importlib
import multiprocessing.util
import pickle
import sys
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

# -- the standard library and Dask -------------------------------------------------------------------------------------

Subparsers = argparse._SubParsersAction
"""The type that ``ArgumentParser.add_subparsers`` returns."""


@contextlib.contextmanager
def interpreter_flag(flag: str) -> Iterator[None]:
    """Add a flag to the Python processes that ``multiprocessing`` starts inside this context."""
    util: Any = multiprocessing.util
    original_flags = util._args_from_interpreter_flags
    util._args_from_interpreter_flags = lambda: [*original_flags(), flag]
    try:
        yield
    finally:
        util._args_from_interpreter_flags = original_flags


def forks(executor: Any) -> bool:
    """Return whether an executor is a process pool that forks its workers."""
    context = getattr(executor, "_mp_context", None)
    return context is not None and context.get_start_method() == "fork"


def is_dask_worker() -> bool:
    """Return whether this process has a Dask worker, even if the calling thread runs no task."""
    dask = sys.modules.get("distributed.worker")
    return bool(dask and getattr(dask.Worker, "_instances", None))


# -- JAX ---------------------------------------------------------------------------------------------------------------


def distributed_state() -> Any:
    """Return the state of ``jax.distributed`` if it is connected, and otherwise None.

    The state has ``process_id``, ``num_processes``, ``coordinator_address`` and the ``client`` of the key-value store.
    """
    state = getattr(sys.modules.get("jax._src.distributed"), "global_state", None)
    return None if state is None or state.client is None else state


def has_started_devices() -> bool:
    """Return whether JAX has started its devices, without starting them."""
    return importlib.import_module("jax._src.xla_bridge").backends_are_initialized()


def set_xla_log_level(level: int) -> None:
    """Set the least severity that XLA's C++ code logs, from 0 for information to 3 for fatal errors."""
    importlib.import_module("jax._src.lib").utils.absl_set_min_log_level(level)


def confuses_precisions() -> bool:
    """Return whether JAX reuses its conversion of a NumPy array after ``jax_enable_x64`` has changed."""
    import jax
    import numpy as np

    convert = importlib.import_module("jax._src.dtypes").canonicalize_value
    array = np.zeros(1)
    with jax.enable_x64(False):
        narrow = convert(array)
    with jax.enable_x64(True):
        return convert(array).dtype == narrow.dtype


def separate_conversions_by_precision() -> None:
    """Give JAX one cache of converted NumPy arrays for each value of ``jax_enable_x64``, if it has only one.

    JAX 0.10.1 and 0.12.1 return an array with the dtype of the mode that converted it first. This would break any loss that
    closes over a 64-bit array, because a problem's optimum and hash are not always computed in the mode of the run.
    """
    import jax
    import numpy as np

    if not confuses_precisions():
        return
    typed_array = importlib.import_module("jax._src.literals").TypedNdArray
    weak_cache = importlib.import_module("jaxlib.weakref_lru_cache").weak_key_weak_value_cache

    def convert(array: np.ndarray) -> np.ndarray:
        return typed_array(np.asarray(array, jax.dtypes.canonicalize_dtype(array.dtype)))

    caches = {has_x64: weak_cache(convert) for has_x64 in (False, True)}

    def convert_in_current_mode(array: np.ndarray) -> np.ndarray:
        return caches[bool(jax.config.read("jax_enable_x64"))](array)

    importlib.import_module("jax._src.dtypes").canonicalize_value_handlers[np.ndarray] = (
        convert_in_current_mode
    )


# -- numba -------------------------------------------------------------------------------------------------------------

WITHOUT_REFERENCE_COUNTS = {"_nrt": False}
"""The option of ``numba.njit`` for code that allocates no arrays."""


def ignore_configuration_file(numba: Any) -> None:
    """Keep numba from looking for its configuration in the working directory before every compilation."""
    numba.config._config_fname = ""


@functools.cache
def linking_compiler(numba: Any) -> type:
    """Return a ``pipeline_class`` for functions that only compiled code calls, which skips their own machine code.

    numba would otherwise optimize and compile each one together with all that it calls, and then again in every caller.
    It would also translate each one anew for callers with other options.
    """
    translations = {}

    class LinkingCompiler(numba.core.compiler.Compiler):
        def __init__(self, typing_context: Any, target_context: Any, _: Any, *arguments: Any) -> None:
            library = target_context.codegen().create_library("subroutine")
            library._optimize_final_module = functools.partial(_keep_for_linking, library)
            super().__init__(typing_context, target_context, library, *arguments)

        def compile_extra(self, function: Any) -> Any:
            key = function, self.state.args
            if key not in translations:
                translations[key] = super().compile_extra(function)
            return translations[key]._replace(metadata=None)  # Each caller would add its timers there.

    return LinkingCompiler


def _keep_for_linking(library: Any) -> None:
    library._finalized = True
    library._get_module_for_linking()  # This stores a copy of the module for the callers.
    for function in library._final_module.functions:
        if not function.is_declaration:
            function.linkage = "available_externally"


def tolerate_cache_faults(dispatcher: Any) -> None:
    """Let a function of ``numba.njit(cache=True)`` be compiled again if its cache is damaged or cannot be written.

    Loading it from the cache also skips the imports that only compilation needs.
    """
    cache = dispatcher._cache
    entries = cache._cache_file
    save_overload = cache.save_overload
    save_data = entries._save_data

    def load(signature: Any, context: Any) -> Any:
        # numba's own method imports its whole compiler, but compiled code needs only the runtime.
        importlib.import_module("numba.core.runtime").rtsys.initialize(context)
        try:
            return cache._load_overload(signature, context)
        except Exception:  # Damaged bytes can raise any exception.
            with contextlib.suppress(OSError):
                cache.flush()  # A damaged index would also keep the new code from being saved.
            return None

    def save(*arguments: Any) -> None:
        with contextlib.suppress(Exception):
            save_overload(*arguments)

    # Damaged machine code would crash the process, so it is stored with zlib's checksum.
    def save_checked(name: str, data: Any) -> None:
        save_data(name, zlib.compress(entries._dump(data), level=1))

    def load_checked(name: str) -> Any:
        compressed = pickle.loads(Path(entries._data_path(name)).read_bytes())
        return pickle.loads(zlib.decompress(compressed))

    cache.load_overload = load
    cache.save_overload = save
    entries._save_data = save_checked
    entries._load_data = load_checked


# -- PyTorch and transformers ------------------------------------------------------------------------------------------

_COMPILED_CHILD = "_orig_mod"
GROUPED_PRODUCT = "_grouped_mm"
"""The name of the operator that multiplies the tokens of each expert by that expert's matrix."""
SOFTMAX = "_softmax"
ATTENTION_SOFTMAX = "_safe_softmax"
"""The name of the softmax operator inside ``scaled_dot_product_attention``."""
CONVERSION = "_to_copy"
"""The name of the operator that changes a tensor's dtype or device."""


def dispatch_mode_class() -> Any:
    """Return ``TorchDispatchMode``, the base class of contexts that see every operator."""
    return importlib.import_module("torch.utils._python_dispatch").TorchDispatchMode


def current_function_mode() -> Any:
    """Return the innermost active ``TorchFunctionMode``, or None."""
    return sys.modules["torch.overrides"]._get_current_function_mode()


def paused_function_mode() -> contextlib.AbstractContextManager:
    """Return a context without the innermost ``TorchFunctionMode``."""
    return sys.modules["torch.overrides"]._pop_mode_temporarily()


def operator_arguments(operator: Any) -> list[Any]:
    """Return the descriptions of an operator's arguments, each with a ``name`` and an ``alias_info``."""
    return operator._schema.arguments


def fused_cpu_attention() -> dict[Any, Any]:
    """Map the forward and backward operators of fused attention on the CPU to their counterparts on a GPU."""
    aten = sys.modules["torch"].ops.aten
    return {
        aten._scaled_dot_product_flash_attention_for_cpu: aten._scaled_dot_product_flash_attention,
        aten._scaled_dot_product_flash_attention_for_cpu_backward: aten._scaled_dot_product_flash_attention_backward,
    }


def in_place_changes(tensor: Any) -> int:
    """Return how often a tensor has been changed in place."""
    return tensor._version


def own_buffers(layer: Any) -> dict[str, Any]:
    """Return the dictionary in which a module stores its buffers. Writing to it runs none of the module's code."""
    return layer._buffers


def is_persistent(layer: Any, buffer_name: str) -> bool:
    """Return whether a module's buffer belongs to its ``state_dict``."""
    return buffer_name not in layer._non_persistent_buffers_set


def is_compiled(layer: Any) -> bool:
    """Return whether a module is the wrapper that ``torch.compile`` returns."""
    return _COMPILED_CHILD in layer._modules


def uncompiled(module: Any) -> Any:
    """Return a module without the wrappers of ``torch.compile``. Those of its submodules are removed in place."""
    module = module._modules.get(_COMPILED_CHILD, module)
    for name, child in module._modules.items():
        if child is not None:
            module._modules[name] = uncompiled(child)
    return module


def uncompiled_name(name: str) -> str:
    """Return the dotted name that a submodule or a tensor would have without ``torch.compile``."""
    return ".".join(step for step in name.split(".") if step != _COMPILED_CHILD)


def has_gradient_hooks(tensor: Any) -> bool:
    """Return whether ``register_hook`` or ``register_post_accumulate_grad_hook`` has added a hook to a tensor."""
    return bool(tensor._backward_hooks or tensor._post_accumulate_grad_hooks)


def call_hooks(layer: Any) -> list[Any]:
    """Return the hooks that run before or after a module's forward or backward pass."""
    tables = (
        layer._forward_pre_hooks,
        layer._forward_hooks,
        layer._backward_pre_hooks,
        layer._backward_hooks,
    )
    return [hook for table in tables for hook in table.values()]


def has_step_hooks(optimizer: Any) -> bool:
    """Return whether an optimizer's step would run hooks, including those registered for all optimizers."""
    module = sys.modules["torch.optim.optimizer"]
    has_own_hooks = optimizer._optimizer_step_pre_hooks or optimizer._optimizer_step_post_hooks
    return bool(has_own_hooks or module._global_optimizer_pre_hooks or module._global_optimizer_post_hooks)
