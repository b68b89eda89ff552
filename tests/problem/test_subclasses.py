"""A user's own subclass of ``Problem``."""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import decentral


@dataclasses.dataclass
class Bowl(decentral.Problem):
    """Worker i holds ``||x - i - shift||^2 / 2``."""

    n_workers: int
    noise: float
    shift: float = 0.0

    def __post_init__(self):
        self.optimum = np.full(2, (self.n_workers - 1) / 2 + self.shift)
        self.shards = np.arange(self.n_workers) + self.shift

    def initial(self, key):
        return np.zeros(2)

    def loss(self, params, center):
        return jnp.sum((params - center) ** 2) / 2

    def stochastic_gradient(self, params, center, key):
        return params - center + self.noise * jax.random.normal(key, (2,))


def run(problem, **options):
    return decentral.simulate(problem, "complete", decentral.DPSGD(0.1), stop=10.5, **options)


@pytest.mark.slow
def test_each_seed_follows_the_closed_form_of_its_own_problem():
    shifts = 1.0, 5.0
    result = run([Bowl(4, 0.0, shift) for shift in shifts], seeds=2)
    expected = (1.5 + np.array(shifts)) ** 2 * 0.9**20
    np.testing.assert_allclose(result.metrics["suboptimality"][:, -1], expected)
    built_in = run(decentral.problem.quadratic(n=4, d=2))
    assert result.metrics["bytes"][0, -1] == built_in.metrics["bytes"][0, -1]


@pytest.mark.slow
def test_the_executors_agree_in_the_precision_of_the_initial_parameters():
    problem = Bowl(4, 1.0)
    problem.initial = lambda key: jnp.zeros(2, "float32")
    first, second = (run(problem, executor=name).model() for name in ("batched", "sequential"))
    assert first.dtype == np.float32
    np.testing.assert_allclose(first, second, rtol=1e-5)


@pytest.mark.slow
def test_a_tuned_comparison_notices_edits_of_the_problem(tmp_path):
    def final_error(**options):
        tune = {"optimizer.learning_rate": [0.001, 0.2, 1.0]}
        results = decentral.compare(
            problem,
            "ring",
            {"mine": decentral.DPSGD(0.1)},
            stop=30.0,
            seeds=2,
            tune=tune,
            **options,
        )
        return results["mine"].metrics["suboptimality"][:, -1].mean()

    problem = Bowl(4, 1.0)
    error = final_error(out=tmp_path)
    assert error < 0.2
    for name, value in {"noise": 0.9, "optimum": np.full(2, 1.501), "L": jnp.array(2.0)}.items():
        before = getattr(problem, name)
        setattr(problem, name, value)
        with pytest.raises(decentral.InvalidInput, match="differs in the problem"):
            final_error(out=tmp_path)
        setattr(problem, name, before)
    assert final_error(out=tmp_path) == error


def finite_sum(scale):
    def loss(params, sample):
        return scale * jnp.sum((params - sample) ** 2)

    return decentral.Problem.from_sample_loss(loss, np.zeros(1), np.ones((4, 3, 1)))


@pytest.mark.parametrize("create", [finite_sum, lambda noise: Bowl(4, noise)])
@pytest.mark.parametrize("executor", ["batched", "sequential"])
def test_seeds_whose_functions_differ_are_rejected(create, executor):
    with pytest.raises(decentral.InvalidInput, match="differ in their loss or gradient"):
        run([create(1.0), create(2.0)], seeds=2, executor=executor)


MEMBERS = {
    "n_workers": 4,
    "initial": lambda self, key: jnp.zeros(2),
    "loss": lambda self, params, worker: params @ params,
}


def test_the_default_gradient_is_that_of_the_loss():
    members = MEMBERS | {"gradient_norm": lambda self, params: 0.0, "gradient_clipping": 1.0}
    problem = type("Mine", (decentral.Problem,), members)()
    np.testing.assert_allclose(run(problem, initial=np.ones(2)).model(), 0.8**10)
    assert not problem.is_stochastic


@pytest.mark.parametrize("missing", MEMBERS)
def test_a_missing_member_is_named(missing):
    members = {name: value for name, value in MEMBERS.items() if name != missing}
    with pytest.raises(decentral.InvalidInput, match=f"Mine does not define {missing}"):
        run(type("Mine", (decentral.Problem,), members)())


@pytest.mark.parametrize(
    ("name", "value", "advice"),
    [
        ("gradient", lambda self, params, worker, key: params, "method stochastic_gradient"),
        ("stochastic_gradients", lambda self, params, worker: params, "Did you mean"),
        ("stochasticGradient", lambda *_: 0.0, "Did you mean"),
        ("noisy_grad", lambda self, params, key: params, "Did you mean"),
        ("loss", lambda self, params: 0.0, "self, params, worker"),
        ("loss", lambda self, params, worker: params, "loss must have the shape"),
        ("loss", lambda self, params, worker: np.ones(4)[worker], "jnp.asarray"),
        ("stochastic_gradient", lambda *_: np.random.default_rng().random(2), "jax.random"),
        ("stochastic_gradient", lambda *_: 1.0, "gradient must have the shape"),
        ("initial", lambda self, key: jnp.array([1, 2]), "floating-point"),
        ("mu", np.ones(3), "problem.mu"),
        ("weights", np.ones(4), "Rename yours"),
        ("optimum", np.zeros(3), "optimum must have the shape"),
        ("shards", np.zeros((3, 2)), "each of the 4 workers"),
    ],
)
def test_a_faulty_member_gets_advice(name, value, advice):
    with pytest.raises(decentral.InvalidInput, match=advice):
        run(type("Mine", (decentral.Problem,), MEMBERS | {name: value})())


SAMPLES = np.tile(np.arange(20.0), (2, 1)) + np.array([[0.0], [100.0]])


def half_square(x, samples):
    return jnp.mean((x - samples) ** 2) / 2


NOISY = {
    "quadratic": lambda: decentral.problem.Quadratic.of(
        np.ones(2), SAMPLES.mean(1, keepdims=True), noise=np.array([0.0, SAMPLES[1].std()])
    ),
    "finite sum": lambda: decentral.Problem.from_sample_loss(
        half_square, np.zeros(1), SAMPLES, batch_size=1
    ),
    "model": lambda: decentral.Problem.from_loss(
        half_square, np.zeros(1), SAMPLES.ravel(), n=2, partition="contiguous", batch_size=1
    ),
}
"""Problems whose worker 1 has gradients with the mean and the variance of ``-SAMPLES[1]``."""


@pytest.mark.slow
@pytest.mark.parametrize("kind", NOISY)
def test_the_stochastic_gradient_of_a_built_in_problem_has_its_noise(kind):
    """Both tolerances are above five standard deviations."""
    problem = NOISY[kind]()
    shard = jax.tree.map(lambda leaf: leaf[1], problem.device_shards)
    keys = jax.random.split(jax.random.key(0), 4000)
    gradients = jax.vmap(lambda key: problem.stochastic_gradient(jnp.zeros(1), shard, key))(keys)
    assert gradients.mean() == pytest.approx(-SAMPLES[1].mean(), abs=0.5)
    assert gradients.var() == pytest.approx(SAMPLES[1].var(), rel=0.12)


def test_noise_that_depends_on_the_count_is_not_left_out():
    def gradient(self, params, shards, worker, key, count):
        return decentral.Problem.gradient(self, params, shards, worker, key, count) + 1 / count

    own = type("Mine", (decentral.Problem,), MEMBERS | {"gradient": gradient})()
    key = jax.random.key(0)
    np.testing.assert_allclose(own.gradient(jnp.ones(2), own.shards, 0, key, 4), 2.25)

    def on_top(self, params, shards, worker, key, count):
        return self.stochastic_gradient(params, shards[worker], key) + 1 / count

    other = type("Mine", (decentral.Problem,), MEMBERS | {"gradient": on_top})()
    np.testing.assert_allclose(other.gradient(jnp.ones(2), other.shards, 0, key, 4), 2.25)
    table = decentral.problem.Quadratic.of(
        np.ones(2), np.ones((2, 2)), noise_table=np.ones((2, 3, 2))
    )
    for problem in (own, table):
        shard = jax.tree.map(lambda leaf: leaf[0], problem.shards)
        with pytest.raises(decentral.InvalidInput, match="adds its noise in gradient"):
            problem.stochastic_gradient(jnp.ones(2), shard, key)


def test_a_stochastic_gradient_that_no_run_would_call_is_rejected():
    class Clipped(decentral.problem.Quadratic):
        def stochastic_gradient(self, params, shard, key):
            return super().stochastic_gradient(params, shard, key).clip(-1, 1)

    with pytest.raises(decentral.InvalidInput, match="never call it"):
        run(Clipped.of(np.ones(4), np.ones((4, 2))))
