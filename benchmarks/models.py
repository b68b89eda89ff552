"""Time, memory and compilation of model training, as ratios to hand-written JAX and PyTorch loops
on the same events.

    python benchmarks/models.py
        both models in both frameworks, about 8 minutes on 2 cores
    python benchmarks/models.py --model cnn --framework jax
    python benchmarks/models.py --distilgpt2
        the peak memory of DiLoCo on 8 workers, beside its estimate

The workloads are a CNN with BatchNorm on 16 workers that gossip, and a 19 M-parameter transformer
on 8 workers with DiLoCo and AdamW. Each implementation runs twice in a process of its own, without
a compilation cache. The second run gives the time per gradient, including the setup and two
evaluations, and the memory that a run adds once everything is imported and compiled. The first run
gives the peak memory of the whole process, and the time that JAX spent on compilation. Times are
CPU seconds, which other processes disturb less than wall time. benchmarks/gpu.py times a GPU.
"""

from __future__ import annotations

import argparse
import ctypes
import gc
import json
import os
import subprocess
import sys
import time
from functools import partial
from itertools import pairwise
from pathlib import Path

import numpy as np

WORKERS, HORIZON_S = {"cnn": 16, "transformer": 8}, {"cnn": 12.0, "transformer": 4.0}
BATCH, LOCAL_STEPS = {"cnn": 32, "transformer": 4}, 4
CHANNELS, WIDTH, LAYERS, HEADS, LENGTH, VOCABULARY = (3, 32, 64, 128), 512, 6, 8, 64, 256
LIMITS = {
    "time per gradient": 1.15,
    "peak memory": 1.25,
    "memory of the run": 1.25,
    "compilation": 1.5,
}


def dataset(model: str, samples: int) -> tuple[np.ndarray, np.ndarray]:
    rng = np.random.default_rng(samples)
    if model == "cnn":
        return rng.standard_normal((samples, 32, 32, 3), np.float32), rng.integers(10, size=samples)
    tokens = rng.integers(VOCABULARY, size=(samples, LENGTH + 1))
    return tokens[:, :-1], tokens[:, 1:]


# -- the models ------------------------------------------------------------------------------------


def jax_model(model: str):
    """Return the initial parameters, the initial state and ``loss(params, state, batch, key)``.

    Evaluation has no key.
    """
    import jax
    import jax.numpy as jnp
    import optax

    rng = np.random.default_rng(0)

    def matrix(*shape):
        return jnp.asarray(
            rng.standard_normal(shape, np.float32) / np.float32(np.prod(shape[:-1]) ** 0.5)
        )

    def norm(width):
        return {"scale": jnp.ones(width), "bias": jnp.zeros(width)}

    def dropout(x, key):
        return x if key is None else jnp.where(jax.random.bernoulli(key, 0.9, x.shape), x / 0.9, 0)

    def cnn(params, state, batch, key):
        (x, labels), new = batch, []
        for layer, running in zip(params["layers"], state, strict=True):
            x = jax.lax.conv_general_dilated(
                x, layer["kernel"], (2, 2), "SAME", None, None, ("NHWC", "HWIO", "NHWC")
            )
            mean, variance = running if key is None else (x.mean((0, 1, 2)), x.var((0, 1, 2)))
            new.append((0.9 * running[0] + 0.1 * mean, 0.9 * running[1] + 0.1 * variance))
            x = jax.nn.relu(
                (x - mean) * jax.lax.rsqrt(variance + 1e-5) * layer["scale"] + layer["bias"]
            )
        logits = dropout(x.reshape(len(x), -1), key) @ params["head"]
        return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean(), new

    def transformer(params, state, batch, key):
        def normalized(x, layer):
            return jax.nn.standardize(x) * layer["scale"] + layer["bias"]

        x = dropout(params["tokens"][batch[0]] + params["positions"], key)
        for block in params["blocks"]:
            heads = (normalized(x, block["first"]) @ block["qkv"]).reshape(
                *x.shape[:2], 3 * HEADS, -1
            )
            x += (
                jax.nn.dot_product_attention(*jnp.split(heads, 3, 2), is_causal=True).reshape(
                    x.shape
                )
                @ block["out"]
            )
            x += jax.nn.gelu(normalized(x, block["second"]) @ block["up"]) @ block["down"]
        logits = normalized(x, params["last"]) @ params["tokens"].T
        return optax.softmax_cross_entropy_with_integer_labels(logits, batch[1]).mean(), state

    if model == "cnn":
        layers = [{"kernel": matrix(3, 3, a, b), **norm(b)} for a, b in pairwise(CHANNELS)]
        state = [(jnp.zeros(width), jnp.ones(width)) for width in CHANNELS[1:]]
        return {"layers": layers, "head": matrix(16 * CHANNELS[-1], 10)}, state, cnn
    blocks = [
        {
            "first": norm(WIDTH),
            "qkv": matrix(WIDTH, 3 * WIDTH),
            "out": matrix(WIDTH, WIDTH),
            "second": norm(WIDTH),
            "up": matrix(WIDTH, 4 * WIDTH),
            "down": matrix(4 * WIDTH, WIDTH),
        }
        for _ in range(LAYERS)
    ]
    ends = {
        "tokens": matrix(VOCABULARY, WIDTH),
        "positions": matrix(LENGTH, WIDTH),
        "last": norm(WIDTH),
    }
    return ends | {"blocks": blocks}, None, transformer


def torch_model(model: str):
    """Return the module and ``loss(module, batch)``."""
    import torch
    from torch import nn

    class Transformer(nn.Module):
        def __init__(self):
            super().__init__()
            self.tokens, self.positions = (
                nn.Embedding(VOCABULARY, WIDTH),
                nn.Parameter(torch.zeros(LENGTH, WIDTH)),
            )
            block = partial(
                nn.TransformerEncoderLayer,
                WIDTH,
                HEADS,
                4 * WIDTH,
                0.0,
                "gelu",
                batch_first=True,
                norm_first=True,
            )
            self.blocks, self.dropout, self.last = (
                nn.ModuleList(block() for _ in range(LAYERS)),
                nn.Dropout(0.1),
                nn.LayerNorm(WIDTH),
            )
            nn.init.normal_(self.tokens.weight, std=0.05)

        def forward(self, tokens):
            x = self.dropout(self.tokens(tokens) + self.positions)
            mask = nn.Transformer.generate_square_subsequent_mask(LENGTH, device=x.device)
            for block in self.blocks:
                x = block(x, mask, is_causal=True)
            return self.last(x) @ self.tokens.weight.T

    def loss(module, batch):
        logits = module(batch[0].permute(0, 3, 1, 2) if model == "cnn" else batch[0])
        return nn.functional.cross_entropy(logits.flatten(0, -2), batch[1].flatten())

    torch.manual_seed(0)
    if model == "transformer":
        return Transformer(), loss
    layers = [
        layer
        for a, b in pairwise(CHANNELS)
        for layer in (nn.Conv2d(a, b, 3, 2, 1, bias=False), nn.BatchNorm2d(b), nn.ReLU())
    ]
    return nn.Sequential(
        *layers, nn.Flatten(), nn.Dropout(0.1), nn.Linear(16 * CHANNELS[-1], 10, bias=False)
    ), loss


# -- the implementations, each of which returns a function that runs once and gives the validation l


def setting(model: str) -> dict:
    import decentral

    if model == "cnn":
        algorithm = decentral.Gossip({"kind": "sgd", "learning_rate": 0.002, "momentum": 0.9})
        protocol, cluster = (
            decentral.Rendezvous(),
            decentral.Cluster(links=decentral.Links(latency_s=0.1), speed_sigma=0.2),
        )
    else:
        algorithm = decentral.DiLoCo(
            {"kind": "adamw", "learning_rate": 3e-4}, local_steps=LOCAL_STEPS
        )
        protocol, cluster = decentral.Rounds(), None
    return {
        "topology": decentral.topology.named("ring", n=WORKERS[model]),
        "algorithm": algorithm,
        "protocol": protocol,
        "cluster": cluster,
        "stop": HORIZON_S[model],
        "record": decentral.Record(count=1),
    }


def events_of(model: str) -> list[list]:
    """Return the events of a workload, which do not depend on the model."""
    import decentral

    trace = decentral.simulate(
        decentral.problem.quadratic(n=WORKERS[model], d=2, dtype="float32"), **setting(model)
    ).trace
    return [
        [trace.ops[op].name, *operands]
        for op, operands in zip(trace.op, trace.operands.tolist(), strict=True)
    ]


def with_decentral(framework: str, model: str, train, validation, events):
    import decentral

    options = {"n": WORKERS[model], "batch_size": BATCH[model], "validation": validation}
    if framework == "torch":
        module, loss = torch_model(model)
        problem = decentral.Problem.from_torch(module, train, loss, **options)
    else:
        params, state, loss = jax_model(model)
        problem = decentral.Problem.from_loss(
            loss,
            params,
            train,
            state=state,
            evaluate=lambda *arguments: loss(*arguments, None)[0],
            **options,
        )
    return lambda: decentral.simulate(problem, **setting(model)).metrics["validation_loss"][0, -1]


def sample(train, model: str, worker: int, step: int):
    rows = np.random.default_rng([worker, step]).integers(len(train[0]), size=BATCH[model])
    return train[0][rows], train[1][rows]


def by_hand_in_jax(model: str, train, validation, events):
    import jax
    import jax.numpy as jnp
    import optax

    first, first_state, loss = jax_model(model)
    inner = optax.sgd(0.002, 0.9) if model == "cnn" else optax.adamw(3e-4)
    outer, n, tree_map = optax.sgd(0.7, 0.9, nesterov=True), WORKERS[model], jax.tree.map

    def gradient(params, state, batch, count):
        return jax.grad(loss, has_aux=True)(
            params, state, batch, jax.random.fold_in(jax.random.key(0), count)
        )

    def update(params, moments, grads):
        steps, moments = inner.update(grads, moments, params)
        return optax.apply_updates(params, steps), moments

    @partial(jax.jit, donate_argnums=(0, 1))
    def local_step(params, moments, state, batch, count):
        grads, state = gradient(params, state, batch, count)
        return *update(params, moments, grads), state

    @partial(jax.jit, donate_argnums=(0, 1))
    def outer_step(anchor, momentum, mean):
        steps, momentum = outer.update(tree_map(jnp.subtract, anchor, mean), momentum)
        return optax.apply_updates(anchor, steps), momentum

    start, commit = jax.jit(gradient), jax.jit(update, donate_argnums=(0, 1))
    add = jax.jit(lambda x, y, share: tree_map(lambda a, b: a + share * b, x, y), donate_argnums=0)
    gap = jax.jit(lambda x, y: tree_map(jnp.subtract, y, x))
    evaluate = jax.jit(lambda params, state, batch: loss(params, state, batch, None)[0])

    def mean_of(trees):
        total = tree_map(jnp.zeros_like, trees[0])
        for tree in trees:
            total = jax.block_until_ready(add(total, tree, 1 / n))
        return total

    def run():
        params, moments = (
            [tree_map(jnp.copy, first) for _ in range(n)],
            [inner.init(first) for _ in range(n)],
        )
        states, steps, grads, gaps = (
            [tree_map(jnp.copy, first_state) for _ in range(n)],
            [0] * n,
            {},
            {},
        )
        anchor, momentum = (
            (None, None) if model == "cnn" else (tree_map(jnp.copy, first), outer.init(first))
        )
        float(evaluate(first, first_state, validation))
        for name, a, b, *slots in events:
            if name == "gradient_start" and model == "cnn":
                grads[b], states[a] = start(
                    params[a], states[a], sample(train, model, a, steps[a]), steps[a] * n + a
                )
            elif name == "gradient_commit" and model == "cnn":
                (params[a], moments[a]), steps[a] = (
                    commit(params[a], moments[a], grads.pop(b)),
                    steps[a] + 1,
                )
            elif name in ("gradient", "gradient_commit"):
                batch, steps[a] = sample(train, model, a, steps[a]), steps[a] + 1
                params[a], moments[a], states[a] = local_step(
                    params[a], moments[a], states[a], batch, steps[a] * n + a
                )
            elif name == "exchange_start":
                difference = gap((params[a], states[a]), (params[b], states[b]))
                gaps[slots[0]], gaps[slots[1]] = (difference, 0.5), (difference, -0.5)
            elif name == "exchange_commit":
                params[a], states[a] = add((params[a], states[a]), *gaps.pop(b))
            elif name == "average":
                anchor, momentum = outer_step(anchor, momentum, mean_of(params))
                for worker in range(n):
                    params[worker] = jax.block_until_ready(tree_map(jnp.copy, anchor))
            # Queued computations would allocate their memory in advance.
            jax.block_until_ready(params[a])
        return float(evaluate(*mean_of(list(zip(params, states, strict=True))), validation))

    return run


def by_hand_in_torch(model: str, train, validation, events):
    import copy

    import torch

    (first, loss), n = torch_model(model), WORKERS[model]

    def tensors(batch):
        return [torch.from_numpy(part) for part in batch]

    def arrays(module):
        return [value for value in module.state_dict().values() if value.is_floating_point()]

    def mean_of(modules):
        total = [torch.zeros_like(value) for value in arrays(first)]
        for module in modules:
            torch._foreach_add_(total, arrays(module), alpha=1 / n)
        return total

    @torch.no_grad()
    def evaluate(module):
        return float(loss(module.eval(), tensors(validation)))

    def run():
        modules, steps, gaps = [copy.deepcopy(first).train() for _ in range(n)], [0] * n, {}
        make = (
            partial(torch.optim.SGD, lr=0.002, momentum=0.9)
            if model == "cnn"
            else partial(torch.optim.AdamW, lr=3e-4)
        )
        optimizers, anchor = [make(module.parameters()) for module in modules], copy.deepcopy(first)
        outer = torch.optim.SGD(anchor.parameters(), 0.7, momentum=0.9, nesterov=True)
        evaluate(anchor)
        for name, a, b, *slots in events:
            if name == "gradient_start" and model == "cnn":
                loss(modules[a], tensors(sample(train, model, a, steps[a]))).backward()
            elif name in ("gradient", "gradient_commit"):
                if model != "cnn":
                    loss(modules[a], tensors(sample(train, model, a, steps[a]))).backward()
                optimizers[a].step()
                optimizers[a].zero_grad()
                steps[a] += 1
            elif name == "exchange_start":
                difference = torch._foreach_sub(arrays(modules[b]), arrays(modules[a]))
                gaps[slots[0]], gaps[slots[1]] = (difference, 0.5), (difference, -0.5)
            elif name == "exchange_commit":
                difference, share = gaps.pop(b)
                # The gradient in progress has been computed, so autograd needs none of these
                # values any more.
                torch._foreach_add_(arrays(modules[a]), difference, alpha=share)
            elif name == "average":
                for value, mean in zip(anchor.parameters(), mean_of(modules), strict=True):
                    value.grad = mean.neg_().add_(value.detach())
                outer.step()
                outer.zero_grad()
                for module in modules:
                    module.load_state_dict(anchor.state_dict())
        torch._foreach_copy_(arrays(anchor), mean_of(modules))
        return evaluate(anchor)

    return run


# -- measuring -------------------------------------------------------------------------------------


def resident_mib(field: str) -> float:
    """Return ``VmHWM``, the peak, or ``VmRSS``, the current resident memory of this
    process (Linux).
    """
    lines = Path("/proc/self/status").read_text().splitlines()
    return int(next(line for line in lines if line.startswith(field)).split()[1]) / 1024


def timed_compilation(clock) -> list[float]:
    """Return a list whose item accumulates the time that JAX spends on tracing,
    lowering and compiling.
    """
    import jax.monitoring

    total, spans = [0.0], []

    def begin(event, value, **_):
        if event.startswith("/jax/core/compile/"):
            spans.append(clock())

    def end(event, duration_s, **_):
        if event.startswith("/jax/core/compile/") and spans:
            began = spans.pop()
            total[0] += 0.0 if spans else clock() - began  # Nested spans are part of the outer one.

    jax.monitoring.register_scalar_listener(begin)
    jax.monitoring.register_event_duration_secs_listener(end)
    return total


def measure(implementation: str, framework: str, model: str) -> dict:
    events, clock = json.load(sys.stdin), time.process_time
    compiling = (
        timed_compilation(clock) if implementation == "decentral" or framework == "jax" else [None]
    )
    by_hand = by_hand_in_jax if framework == "jax" else by_hand_in_torch
    build = partial(with_decentral, framework) if implementation == "decentral" else by_hand
    run = build(model, dataset(model, 64 * WORKERS[model]), dataset(model, BATCH[model]), events)
    loss = run()
    peak_mib, compile_s = resident_mib("VmHWM"), compiling[0]
    gc.collect()
    ctypes.CDLL("libc.so.6").malloc_trim(0)
    Path("/proc/self/clear_refs").write_text("5")  # This resets VmHWM.
    before_mib, began = resident_mib("VmRSS"), clock()
    run()
    gradients = sum(event[0] in ("gradient", "gradient_commit") for event in events)
    return {
        "time per gradient": (clock() - began) / gradients,
        "peak memory": peak_mib,
        "memory of the run": resident_mib("VmHWM") - before_mib,
        "compilation": compile_s,
        "loss": loss,
    }


def distilgpt2() -> None:
    """Print the peak memory of two outer steps of DiLoCo with AdamW on 8 workers."""
    import transformers

    import decentral

    module = transformers.AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2")
    tokens = decentral.problem.Tokens(np.random.default_rng(0).integers(50257, size=2**16), 64)
    problem = decentral.Problem.from_torch(module, tokens, n=8, batch_size=2, eval_samples=16)
    before_gb = resident_mib("VmRSS") * 2**20 / 1e9
    algorithm = decentral.DiLoCo({"kind": "adamw", "learning_rate": 1e-4}, local_steps=2)
    result = decentral.simulate(
        problem,
        decentral.topology.named("complete", n=8),
        algorithm,
        decentral.Rounds(),
        stop=4.0,
        record={"count": 2},
    )
    peak_gb = resident_mib("VmHWM") * 2**20 / 1e9
    print(
        f"{result.info['counts']['average']} outer steps; loss {result.metrics['loss'][0].round(2)}"
    )
    print(
        f"The process peaked at {peak_gb:.1f} GB, of which the run added "
        f"{peak_gb - before_gb:.1f} GB."
    )
    print(f"The estimate for the run was {result.info['estimated_peak_bytes'] / 1e9:.1f} GB.")


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--model", choices=list(WORKERS), action="append")
    parser.add_argument("--framework", choices=["jax", "torch"], action="append")
    parser.add_argument("--distilgpt2", action="store_true")
    parser.add_argument("--child", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.distilgpt2:
        distilgpt2()
        return 0
    if options.child:
        print(json.dumps(measure(options.child, options.framework[0], options.model[0])))
        return 0
    environment = os.environ | {"JAX_PLATFORMS": "cpu", "JAX_ENABLE_COMPILATION_CACHE": "false"}
    environment.setdefault(
        "OMP_WAIT_POLICY", "PASSIVE"
    )  # Threads that spin would count as CPU time on a busy machine.
    os.environ["JAX_PLATFORMS"], misses = "cpu", 0
    print(f"{'workload':30}{'measure':20}{'decentral':>12}{'by hand':>12}{'ratio':>8}{'limit':>8}")
    for model in options.model or WORKERS:
        events = json.dumps(events_of(model))
        for framework in options.framework or ["jax", "torch"]:
            command = [sys.executable, __file__, "--model", model, "--framework", framework]
            ours, theirs = (
                json.loads(
                    subprocess.check_output(
                        [*command, "--child", implementation],
                        input=events,
                        text=True,
                        env=environment,
                    )
                )
                for implementation in ("decentral", "hand")
            )
            for name, unit in zip(
                [*LIMITS, "loss"],
                ("{:.4f} s", "{:.0f} MiB", "{:.0f} MiB", "{:.1f} s", "{:.3f}"),
                strict=True,
            ):
                title = f"{model} × {WORKERS[model]}, {framework}"
                line = f"{title:30}{name:20}{unit.format(ours[name]):>12}"
                line += f"{'none' if theirs[name] is None else unit.format(theirs[name]):>12}"
                if name in LIMITS and theirs[name] is not None:
                    ratio = ours[name] / theirs[name]
                    misses += ratio > LIMITS[name]
                    line += f"{ratio:8.2f}{LIMITS[name]:8.2f}" + "  missed" * (ratio > LIMITS[name])
                print(line, flush=True)
    return int(misses > 0)


if __name__ == "__main__":
    sys.exit(main())
