"""The problem ``image_classifier``: its network, its partitions and the user's files."""

import itertools
import tracemalloc

import jax
import numpy as np
import pytest
import scipy.ndimage

from decentral.problem import ConvNet, image_classifier
from tests.helpers.errors import raises_invalid

KEY = jax.random.key(0)
IMAGES = np.random.default_rng(0).integers(256, size=(40, 6, 5, 3), dtype=np.uint8)
LABELS = np.arange(40) % 4


def tiny(**options):
    return image_classifier(2, **{"channels": (2,), "batch_size": 4} | options)


def saved(folder, name="data.npz", **arrays) -> str:
    np.savez(folder / name, **arrays)
    return str(folder / name)


def forward(network):
    @jax.jit
    def logits_and_state(params, state, images, key=None):
        output = network.apply(params, state, images, key)
        return output.value, output.state

    return logits_and_state


def everything(samples):
    return samples.read(np.arange(len(samples)))


def test_batch_norm_tracks_statistics_and_uses_them_in_evaluation():
    network, images = ConvNet((6, 5, 3), 4, (2,), dropout=0.0, shift=0), IMAGES.astype(np.float32) / 50
    params, logits = jax.jit(network.init)(KEY), forward(network)
    kernel = np.asarray(params[0]["kernel"])
    hidden = np.stack(
        [scipy.ndimage.correlate(images, kernel[None, ..., k], mode="constant")[..., 1] for k in range(2)], -1
    )
    hidden = hidden[:, :, :4].reshape(40, 3, 2, 2, 2, 2).max((2, 4))
    mean, variance = hidden.mean((0, 1, 2)), hidden.var((0, 1, 2))
    trained, (running, _) = logits(params, network.initial_state(), images, KEY)
    np.testing.assert_allclose(running["mean"], 0.1 * mean, rtol=1e-4)
    np.testing.assert_allclose(running["variance"], 0.9 + 0.1 * hidden.var((0, 1, 2), ddof=1), rtol=1e-4)
    alone, _ = logits(params, [{"mean": mean, "variance": variance}, None], images[:1])
    np.testing.assert_allclose(alone[0], trained[0], atol=1e-5)


@pytest.mark.slow
def test_each_training_image_gets_its_own_shift_and_dropout_follows_the_key():
    network, image = ConvNet((6, 5, 3), 4, (2,), dropout=0.0), IMAGES[0].astype(np.float32) / 50
    params, state, copies = jax.jit(network.init)(KEY), network.initial_state(), np.stack([image] * 200)
    found, (running, _) = forward(network)(params, state, copies, KEY)
    padded = np.pad(image, [(1, 1), (1, 1), (0, 0)], "edge")
    shifts = np.stack([padded[i : i + 6, j : j + 5] for i, j in itertools.product(range(3), repeat=2)])
    seen = {"mean": running["mean"] * 10, "variance": (running["variance"] - 0.9) * 10}
    expected, _ = forward(network)(params, [seen, None], shifts)
    distances = np.abs(np.asarray(found)[:, None] - np.asarray(expected)).max(-1)
    assert distances.min(1).max() < 1e-3
    assert set(distances.argmin(1)) == set(range(9))
    loss = jax.jit(ConvNet((6, 5, 3), 4, (2,), dropout=0.5, shift=0).loss)
    assert (
        len({float(loss(params, state, (copies[:4], LABELS[:4]), jax.random.key(k))[0]) for k in (0, 0, 1)})
        == 2
    )


def test_dirichlet_partition_is_skewed_and_leaves_out_the_validation_set():
    skewed, iid = (
        image_classifier(8, channels=(2,), **options)
        for options in ({"partition": "dirichlet", "alpha": 0.1}, {})
    )
    shares = [
        np.mean([np.bincount(everything(shard)[1]).max() / len(shard) for shard in problem.data])
        for problem in (skewed, iid)
    ]
    assert shares[0] > 0.4 > 0.2 > shares[1]
    assert skewed.model is iid.model
    images = [image.tobytes() for part in (*skewed.data, skewed.validation) for image in everything(part)[0]]
    assert len(images) == len(set(images)) == 1797


def test_all_file_layouts_give_the_same_standardized_images(tmp_path):
    np.save(tmp_path / "x.npy", IMAGES)
    np.save(tmp_path / "y.npy", LABELS)
    layouts = [
        {"data": saved(tmp_path, images=IMAGES, labels=LABELS)},
        {"data": saved(tmp_path, "torch.npz", x=np.moveaxis(IMAGES, 3, 1) / 255, y=LABELS.astype(float))},
        {"data": saved(tmp_path, "keras.npz", x_train=IMAGES, y_train=LABELS[:, None])},
        {"data": str(tmp_path / "x.npy"), "labels": str(tmp_path / "y.npy")},
    ]
    validation = saved(tmp_path, "validation.npz", images=IMAGES[:3], labels=[0, 1, 6])
    expected = (IMAGES - IMAGES.mean((0, 1, 2))) / IMAGES.std((0, 1, 2))
    for layout in layouts:
        images, labels = everything(
            tiny(**layout, validation=layout["data"], validation_labels=layout.get("labels")).data[0].dataset
        )
        np.testing.assert_allclose(images, expected, atol=1e-5)
        np.testing.assert_array_equal(labels, LABELS)
    problem = tiny(**layouts[0], validation=validation)
    np.testing.assert_allclose(everything(problem.validation)[0], expected[:3], atol=1e-5)
    assert jax.eval_shape(problem.initial, KEY)[-1]["bias"].shape == (7,)


@pytest.mark.slow
def test_npy_file_is_not_copied(tmp_path):
    images = np.lib.format.open_memmap(tmp_path / "x.npy", "w+", np.uint8, (2**17, 32, 32))
    np.save(tmp_path / "y.npy", np.arange(len(images)) % 2)
    tracemalloc.start()
    try:
        tiny(data=str(tmp_path / "x.npy"), labels=str(tmp_path / "y.npy"))
        assert tracemalloc.get_traced_memory()[1] < images.nbytes / 4
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    ("arrays", "data"),
    [
        ({"pictures": IMAGES, "labels": LABELS}, ["pictures", "images"]),
        ({"images": IMAGES.reshape(40, -1), "labels": LABELS}, ["(40, 90)"]),
        ({"images": IMAGES, "labels": LABELS[1:]}, [39, 40]),
        ({"images": IMAGES, "labels": np.eye(4)[LABELS]}, ["(40, 4)"]),
        ({"images": IMAGES, "labels": LABELS - 1}, [-1]),
        ({"images": IMAGES, "labels": LABELS / 2}, [0.5]),
        ({"images": IMAGES, "labels": LABELS.astype(str)}, [40]),
        ({"images": IMAGES, "labels": LABELS.astype(object)}, ["object"]),
        ({"images": IMAGES, "labels": 0 * LABELS}, [0]),
    ],
)
def test_bad_arrays_are_rejected(arrays, data, tmp_path):
    with raises_invalid("problem.data", *data):
        tiny(data=saved(tmp_path, **arrays))


def test_files_that_do_not_fit_together_are_rejected(tmp_path):
    data = saved(tmp_path, images=IMAGES, labels=LABELS)
    for images in (IMAGES[:, :5], IMAGES / 255):
        with raises_invalid("problem.validation", "uint8", "(6, 5, 3)"):
            tiny(data=data, validation=saved(tmp_path, "other.npz", images=images, labels=LABELS))
    with raises_invalid("problem.labels", got="y.npy"):
        tiny(data=data, labels="y.npy")
    with raises_invalid("problem.labels", "x.npy"):
        tiny(data="x.npy")
    for path in ("missing.npz", "folder"):
        with raises_invalid("problem.data", got=path):
            tiny(data=path)


@pytest.mark.parametrize(
    ("name", "value"), [("channels", ()), ("shift", 8), ("dropout", 1.0), ("model_state", "shared")]
)
def test_bad_arguments_are_rejected(name, value):
    with raises_invalid(f"problem.{name}", got=value):
        tiny(**{name: value})
