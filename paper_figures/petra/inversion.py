"""PETRA, inversion: the error with which a chain of reversible blocks reconstructs its input in float32, by depth."""

from functools import cache, partial

import jax
import jax.numpy as jnp
import numpy as np

from decentral.model.zoo.layers import Linear, dense
from decentral.model.zoo.network import Output, residual
from decentral.plotting.canvas import canvas, curve
from decentral.plotting.style import BLUE, GRAY, PURPLE, RED
from paper_figures._lib.claims import Claims, near
from paper_figures._lib.helpers import GUIDE, series, ticks

EXPERIMENTS = ()
WIDTH, BATCH, DRAWS = 32, 32, 5
DEPTHS = (1, 2, 4, 8, 16, 32, 64, 128)
COLORS = {(0.5, "float32"): BLUE, (1.0, "float32"): RED, (2.0, "float32"): PURPLE, (1.0, "float64"): GRAY}
LISTED = {(8, 1.0): 3e-7, (32, 1.0): 2e-6, (128, 1.0): 1e-4, (128, 2.0): 7e-3}
"""The independently measured error for each (depth, gain)."""


@cache
def chain(precision: str):
    """Return a compiled function from (depth, gain, keys) to the largest reconstruction error and the largest input per key.

    One program serves all depths, because compilation takes longer than execution.
    """
    init = partial(Linear("lecun_normal").init, shape=(WIDTH, WIDTH))
    block = residual(
        "block", lambda params, state, x, key: Output(jnp.tanh(dense(params, x))), reversible=True
    )

    def missed(depth, gain, key):
        keys = jax.random.split(key, DEPTHS[-1] + 2)
        params = jax.tree.map(lambda leaf: (gain * leaf).astype(precision), jax.vmap(init)(keys[2:]))
        x = tuple(jax.random.normal(k, (BATCH, WIDTH), "float32").astype(precision) for k in keys[:2])

        def own(j):
            return jax.tree.map(lambda leaf: leaf[j], params)

        y = jax.lax.fori_loop(0, depth, lambda j, x: block.forward(own(j), None, x, None).value, x)
        back = jax.lax.fori_loop(0, depth, lambda j, y: block.inverse(own(depth - 1 - j), None, y, None), y)
        x, back = jnp.stack(x), jnp.stack(back)
        return jnp.max(jnp.abs(back - x)), jnp.max(jnp.abs(x))

    return jax.jit(jax.vmap(missed, (None, None, 0)))


@cache
def largest(depth: int, gain: float, precision: str = "float32") -> np.ndarray:
    """Return the largest |x - inverse(apply(x))| and the largest |x| for Gaussian inputs, shape ``(2, draws)``."""
    with jax.enable_x64(precision == "float64"):
        keys = jax.vmap(jax.random.key)(np.arange(DRAWS, dtype=np.uint32))
        return np.array(chain(precision)(depth, np.float32(gain), keys), float)


def errors(depth: int, gain: float, precision: str = "float32") -> np.ndarray:
    """Return the largest reconstruction error divided by the largest input, shape ``(draws,)``.

    The package checks the inverses of reversible stages by the same measure.
    """
    return np.divide(*largest(depth, gain, precision))


def draw(runs):
    note = (
        f"Blocks (x, xt) -> (xt + tanh(x W), x) of width {WIDTH}, where W is Gaussian with standard deviation gain / "
        f"sqrt({WIDTH}). The input passes forward through all blocks and back through their inverses. The largest error over "
        f"{BATCH} Gaussian inputs is divided by the largest input. Geometric mean and range of {DRAWS} draws. Crosses are "
        "independent measurements with other draws. The float32 error stays below the dashed line for up to 32 blocks with a "
        "gain of at most 1."
    )
    with canvas("Reversible blocks in float32", panel=(5.4, 3.5), note=note) as (figure, ((axes,),)):
        for (gain, precision), color in COLORS.items():
            found = np.transpose([errors(depth, gain, precision) for depth in DEPTHS])
            style = series(f"{precision}, gain {gain:g}", color, marker="o", markersize=4)
            curve(axes, DEPTHS, found, geometric=True, **style)
        for (depth, gain), listed in LISTED.items():
            axes.plot(depth, listed, "x", color=COLORS[gain, "float32"], markersize=8, markeredgewidth=1.8)
        axes.plot([1, 32], [1e-5, 1e-5], **GUIDE)
        axes.set(xscale="log", yscale="log", xlabel="blocks", ylabel="relative reconstruction error")
        ticks(axes, DEPTHS)
        axes.legend(loc="center left", bbox_to_anchor=(1.0, 0.5))
    return figure


def claims(runs):
    checked = Claims("PETRA", origin="ours", source="measured independently", tag="derived", tier="exact")
    mild = [(depth, gain) for depth in DEPTHS if depth <= 32 for gain in (0.5, 1.0)]
    statement = "float32, up to 32 blocks, gain at most 1: largest error over the largest input"
    note = (
        f"the largest error itself, of normal inputs, is {max(largest(*case)[0].max() for case in mild):.2g}"
    )
    checked.check("P8", statement, (0, 1e-5), max(errors(*case).max() for case in mild), note=note)
    source = "measured independently with other random draws: within a factor of five"
    for (depth, gain), listed in LISTED.items():
        found, accepted = np.log10(errors(depth, gain)), near(np.log10(listed), 0.7)
        statement = f"float32, {depth} blocks, gain {gain:g}: inversion error ({listed:.0e} measured independently), log10"
        checked.check("P8", statement, accepted, found, source=source, note=f"{10 ** found.mean():.1e}")
    growth = np.log10(errors(128, 1.0).mean() / errors(8, 1.0).mean())
    statement = "float32, gain 1: the error grows with depth: log10 of that of 128 blocks over that of 8"
    checked.check("P8", statement, (1, None), growth)
    return checked
