"""Each private API of another package is used only in ``decentral/_internal/compat.py``, and still
does what we rely on.

If a release removes one, we do without it, or the error names that release.
"""

import ast
import inspect
import multiprocessing
import multiprocessing.spawn
import multiprocessing.util
import platform
import re
import subprocess
import sys
from concurrent.futures import ProcessPoolExecutor

import jax
import numpy as np
import pytest

from decentral._internal import compat, compiling
from decentral._internal.calls import public_call
from decentral._internal.untrusted import import_numba
from decentral.errors import InvalidInput
from tests.helpers.paths import ROOT

PUBLIC_DESPITE_UNDERSCORE = {
    "_asdict",
    "_exit",
    "_field_defaults",
    "_fields",
    "_make",
    "_replace",
    "_thread",
}


def is_private(name: str) -> bool:
    return re.fullmatch(r"_[a-zA-Z]\w*", name) is not None and name not in PUBLIC_DESPITE_UNDERSCORE


@pytest.mark.xslow
def test_no_other_module_uses_a_private_name_of_another_package():
    paths = [path for path in (ROOT / "decentral").rglob("*.py") if path.name != "compat.py"]
    nodes = [(path, node) for path in paths for node in ast.walk(ast.parse(path.read_text()))]
    own_names = set()
    uses = []
    for path, node in nodes:
        match node:
            case ast.FunctionDef(name=name) | ast.Name(id=name, ctx=ast.Store()):
                own_names.add(name)
            case ast.Attribute(attr=name, value=ast.Name(id="self" | "cls")):
                own_names.add(name)
            case ast.Attribute(attr=name):
                uses.append((path.name, name))
            case ast.Call(
                func=ast.Name(id="getattr" | "hasattr"), args=[_, ast.Constant(value=name), *_]
            ):
                uses.append((path.name, name))
            case ast.Import(names=aliases):
                uses += [(path.name, part) for alias in aliases for part in alias.name.split(".")]
            case ast.ImportFrom(module=module, names=aliases) if not module.startswith("decentral"):
                uses += [
                    (path.name, part)
                    for part in (*module.split("."), *(alias.name for alias in aliases))
                ]
    assert not [(file, name) for file, name in uses if is_private(name) and name not in own_names]


def test_multiprocessing_args_from_interpreter_flags():
    with compat.interpreter_flag("-P"):
        command_line = multiprocessing.spawn.get_command_line()
    assert command_line.count("-P") == multiprocessing.spawn.get_command_line().count("-P") + 1


def test_a_missing_name_of_python_is_blamed_on_its_version(monkeypatch):
    monkeypatch.delattr(multiprocessing.util, "_args_from_interpreter_flags")
    with (
        pytest.raises(InvalidInput, match=f"Python {platform.python_version()}"),
        compat.interpreter_flag("-P"),
    ):
        pass


@pytest.mark.parametrize("method", multiprocessing.get_all_start_methods())
def test_process_pool_mp_context(method):
    with ProcessPoolExecutor(1, multiprocessing.get_context(method)) as pool:
        assert compat.forks(pool) == (method == "fork")


@pytest.mark.slow
def test_dask_worker_instances():
    pytest.importorskip("distributed")
    script = """
import asyncio, distributed
from decentral._internal import compat

async def main():
    assert not compat.is_dask_worker()
    worker = distributed.Worker("tcp://127.0.0.1:1")
    assert compat.is_dask_worker()

asyncio.run(main())
"""
    subprocess.run([sys.executable, "-c", script], check=True)


@pytest.mark.slow
def test_jax_distributed_global_state_and_backends_are_initialized():
    script = """
import jax
from decentral._internal import compat
from decentral._internal.addresses import free_port

assert compat.distributed_state() is None
address = f"127.0.0.1:{free_port('127.0.0.1')}"
jax.config.update("jax_cpu_collectives_implementation", None)
jax.distributed.initialize(address, 1, 0, cluster_detection_method="deactivate", coordinator_bind_address=address)
state = compat.distributed_state()
assert (state.process_id, state.num_processes, state.coordinator_address) == (0, 1, address)
state.client.key_value_set("folder/key", "value")
assert state.client.blocking_key_value_get("folder/key", 1000) == "value"
state.client.key_value_delete("folder/key")
assert not state.client.key_value_dir_get("folder/")
assert state.client.get_live_nodes
assert not compat.has_started_devices()
jax.devices()
assert compat.has_started_devices()
"""  # noqa: E501
    subprocess.run([sys.executable, "-c", script], check=True)


@pytest.mark.slow
def test_jax_absl_set_min_log_level():
    script = """
import sys, jax
from decentral._internal import compat
compat.set_xla_log_level(0)
jax.devices()
"""
    log = subprocess.run(
        [sys.executable, "-c", script], check=True, capture_output=True, text=True
    ).stderr
    assert re.search(r"^I\d{4} ", log, re.MULTILINE)


def test_jax_buffer_callback():
    contexts = []
    shape = jax.ShapeDtypeStruct((1,), np.float32)
    ask = compat.buffer_callback(lambda context, *_: contexts.append(type(context)), shape)
    jax.jit(ask)(np.zeros(1, np.float32)).block_until_ready()
    assert hasattr(*contexts, "stream")


def test_jax_canonicalize_value_handlers():
    constant = np.zeros(2)
    for value in (1, 2):
        constant[:] = value
        with public_call(), jax.enable_x64(False):
            assert jax.make_jaxpr(lambda: jax.lax.sin(constant))().consts[0][0] == value
    programs = {}
    with public_call():
        for dtype in ("float32", "float64"):
            with jax.enable_x64(dtype == "float64"):
                programs[dtype] = jax.make_jaxpr(lambda: jax.lax.sin(constant))()
            assert programs[dtype].out_avals[0].dtype == dtype


def test_jax_keeps_its_own_conversion_outside_our_calls():
    conversion = compat.stale_conversion()
    with pytest.raises(ZeroDivisionError), public_call(), public_call():
        raise ZeroDivisionError
    if conversion and isinstance(conversion.handlers, dict):
        assert conversion.handlers[np.ndarray] is conversion.original
    for has_x64, dtype in ((False, np.float32), (True, np.float64)):
        with jax.enable_x64(has_x64):
            assert jax.jit(lambda x: x + np.ones(2))(1).dtype == dtype


def test_missing_names_of_jax_are_done_without_or_blamed_on_its_version(monkeypatch):
    for module in ("distributed", "dtypes", "lib", "xla_bridge"):
        monkeypatch.setitem(sys.modules, f"jax._src.{module}", None)
    assert compat.stale_conversion.__wrapped__() is None
    compat.set_xla_log_level(0)
    assert compat.distributed_state() is None
    monkeypatch.setattr(jax.distributed, "is_initialized", lambda: True)
    for lookup in (compat.distributed_state, compat.has_started_devices):
        with pytest.raises(InvalidInput, match=f"jax {jax.__version__} does not have"):
            lookup()


def test_numba_config_fname():
    numba = import_numba()
    assert "_config_fname" in numba.config._EnvReloader.update.__code__.co_names
    assert numba.config._config_fname == ""


def test_numba_nrt_option():
    numba = import_numba()
    with pytest.raises(Exception, match="NRT"):
        numba.njit(**compat.known_options(**compat.WITHOUT_REFERENCE_COUNTS))(lambda: np.empty(2))()


def increment(x):
    return x + 1


@pytest.mark.slow
def test_numba_dispatcher_cache(tmp_path, monkeypatch):
    numba = import_numba()
    monkeypatch.setattr(numba.config, "CACHE_DIR", str(tmp_path))

    def cache_hits():
        dispatcher = numba.njit(cache=True)(increment)
        compat.tolerate_cache_faults(dispatcher)
        assert dispatcher(1) == 2
        return sum(dispatcher.stats.cache_hits.values())

    assert [cache_hits(), cache_hits()] == [0, 1]
    for pattern in ("*.nbc", "*.nbi"):
        (entry,) = tmp_path.rglob(pattern)
        content = entry.read_bytes()
        entry.write_bytes(content[:40] + bytes(100) + content[140:])
        assert [cache_hits(), cache_hits()] == [0, 1]


def rename_attribute(monkeypatch, module, name):
    """Rename an attribute in all the classes of a module, as a new release would."""
    for _, owner in inspect.getmembers(module, inspect.isclass):
        for member_name, member in list(vars(owner).items()):
            function = member.fget if isinstance(member, property) else member
            if inspect.isfunction(function) and name in function.__code__.co_names:
                names = tuple(
                    f"{name}_renamed" if used == name else used
                    for used in function.__code__.co_names
                )
                monkeypatch.setattr(function, "__code__", function.__code__.replace(co_names=names))
            if member_name == name:
                monkeypatch.setattr(owner, f"{name}_renamed", member, raising=False)
                monkeypatch.delattr(owner, name)


def add_one(values):
    values[0] += 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("dispatcher", "_cache"),
        ("caching", "_cache_file"),
        ("caching", "_dump"),
        ("caching", "_save_data"),
        ("caching", "_load_overload"),
        ("cpu", "_nrt"),
        ("cpu", "no_cfunc_wrapper"),
    ],
)
def test_kernels_are_compiled_and_cached_after_numba_renames_a_private_name(
    module, name, tmp_path, monkeypatch
):
    import_numba()
    monkeypatch.setattr(compiling, "cache_root", lambda: tmp_path)
    rename_attribute(monkeypatch, sys.modules[f"numba.core.{module}"], name)
    values = np.zeros(1)
    compiling.kernel(add_one)(values)
    loaded = compiling.kernel(add_one)
    loaded(values)
    assert values[0] == 2
    assert sum(loaded.stats.cache_hits.values()) == 1


@pytest.fixture
def torch():
    return pytest.importorskip("torch")


@pytest.mark.slow
def test_torch_dispatch_mode_schema_and_operator_names(monkeypatch, torch):
    seen = {}

    class Recorder(compat.dispatch_mode_class()):
        def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
            seen[operator.overloadpacket.__name__] = compat.operator_arguments(operator)
            return operator(*args, **kwargs or {})

    x = torch.ones(2, 2)
    with Recorder():
        torch.nn.functional.scaled_dot_product_attention(x, x, x).softmax(0).double().add_(1)
    assert {compat.ATTENTION_SOFTMAX, compat.SOFTMAX, compat.CONVERSION} <= seen.keys()
    assert seen["add_"][0].alias_info.is_write
    assert hasattr(torch.ops.aten, compat.GROUPED_PRODUCT)
    monkeypatch.setattr(compat, "SOFTMAX", "_renamed_softmax")
    with pytest.raises(InvalidInput, match="_renamed_softmax"):
        compat.dispatch_mode_class()


@pytest.mark.slow
def test_torch_flash_attention_operators(torch):
    formulas = (
        pytest.importorskip("torch.utils.flop_counter").FlopCounterMode(display=False).flop_registry
    )
    assert all(on_gpu in formulas for on_gpu in compat.fused_cpu_attention().values())


@pytest.mark.slow
def test_torch_function_mode_stack(torch):
    with torch.overrides.BaseTorchFunctionMode() as mode:
        with compat.paused_function_mode():
            assert compat.current_function_mode() is None
        assert compat.current_function_mode() is mode


@pytest.mark.slow
def test_torch_tensor_version(torch):
    assert compat.in_place_changes(torch.tensor([1.0]).add_(1).add_(1)) == 2


@pytest.mark.slow
def test_a_missing_name_of_torch_is_blamed_on_its_version(torch):
    layer = torch.nn.Linear(1, 1)
    del layer._forward_hooks
    with pytest.raises(InvalidInput, match=re.escape(f"torch {torch.__version__} does not have")):
        compat.call_hooks(layer)


@pytest.mark.slow
def test_torch_module_buffers(torch):
    layer = torch.nn.BatchNorm1d(2)
    layer.register_buffer("cache", torch.ones(1), persistent=False)
    compat.own_buffers(layer)["cache"] = torch.zeros(1)
    assert layer.cache == 0
    compat.own_parameters(layer)["bias"] = torch.ones(1)
    assert layer.bias == 1
    assert not compat.is_persistent(layer, "cache")
    assert compat.is_persistent(layer, "running_mean")


@pytest.mark.slow
def test_torch_compile_orig_mod(torch):
    layer = torch.nn.Linear(1, 1)
    module = torch.compile(torch.nn.Sequential(torch.compile(layer)))
    assert compat.is_compiled(module)
    assert [compat.uncompiled_name(name) for name, _ in module.named_parameters()] == [
        "0.weight",
        "0.bias",
    ]
    assert compat.uncompiled(module)[0] is layer


@pytest.mark.slow
def test_torch_hook_dictionaries(torch):
    layer = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(layer.parameters())
    optimizers = sys.modules["torch.optim.optimizer"]
    cases = [
        (compat.has_gradient_hooks, layer.weight, layer.weight.register_hook),
        (compat.has_gradient_hooks, layer.weight, layer.weight.register_post_accumulate_grad_hook),
        (compat.call_hooks, layer, layer.register_forward_pre_hook),
        (compat.call_hooks, layer, layer.register_forward_hook),
        (compat.call_hooks, layer, layer.register_full_backward_hook),
        (compat.has_step_hooks, optimizer, optimizer.register_step_pre_hook),
        (compat.has_step_hooks, optimizer, optimizer.register_step_post_hook),
        (compat.has_step_hooks, optimizer, optimizers.register_optimizer_step_pre_hook),
        (compat.has_step_hooks, optimizer, optimizers.register_optimizer_step_post_hook),
    ]
    for has_hooks, owner, register in cases:
        assert not has_hooks(owner), register
        with register(print):
            assert has_hooks(owner), register


@pytest.mark.slow
def test_torch_end_allocate_to_pool(monkeypatch, torch):
    calls = []

    def end(*arguments):
        calls.append(arguments)
        raise RuntimeError("endAllocatePool: not currently recording to mempool_id")

    monkeypatch.setattr(torch.cuda.memory, "_cuda_endAllocateToPool", end)
    compat.end_allocation_to_pool(0, (0, 1))
    assert calls == [(0, (0, 1))]
