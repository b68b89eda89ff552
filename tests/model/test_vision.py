"""The problem ``image_classifier``: its network, its partitions and the user's files."""

import itertools
import tracemalloc

import jax
import numpy as np
import pytest
import scipy.ndimage

import decentral
from decentral.problem import ConvNet, image_classifier
from tests.helpers.errors import raises_invalid

KEY = jax.random.key(0)
IMAGES = np.random.default_rng(0).integers(256, size=(40, 6, 5, 3), dtype=np.uint8)
LABELS = np.arange(40) % 4
LINEAR = {"kind": "mlp", "hidden": []}
CNN = {"kind": "cnn", "channels": [2]}


def tiny(**options):
    return image_classifier(2, **{"network": CNN, "batch_size": 4} | options)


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


@pytest.mark.slow
def test_batch_norm_tracks_statistics_and_uses_them_in_evaluation():
    network, images = ConvNet((6, 5, 3), 4, (2,), dropout=0.0), IMAGES.astype(np.float32) / 50
    params, logits = jax.jit(network.init)(KEY), forward(network)
    kernel = np.asarray(params[0]["kernel"])
    hidden = np.stack(
        [
            scipy.ndimage.correlate(images, kernel[None, ..., k], mode="constant")[..., 1]
            for k in range(2)
        ],
        -1,
    )
    hidden = hidden[:, :, :4].reshape(40, 3, 2, 2, 2, 2).max((2, 4))
    mean, variance = hidden.mean((0, 1, 2)), hidden.var((0, 1, 2))
    trained, (running, _) = logits(params, network.initial_state(), images, KEY)
    np.testing.assert_allclose(running["mean"], 0.1 * mean, rtol=1e-4)
    np.testing.assert_allclose(
        running["variance"], 0.9 + 0.1 * hidden.var((0, 1, 2), ddof=1), rtol=1e-4
    )
    alone, _ = logits(params, [{"mean": mean, "variance": variance}, None], images[:1])
    np.testing.assert_allclose(alone[0], trained[0], atol=1e-5)


def network_inputs(problem, images, key=None):
    """Return the images as the first layer sees them, for a problem whose network is ``LINEAR``
    with a class per pixel.
    """
    identity = [{"weight": np.eye(90, dtype=np.float32)}]
    return np.asarray(problem.model.network.apply(identity, None, images, key).value).reshape(
        images.shape
    )


def standardized(images):
    return (images - IMAGES.mean((0, 1, 2))) / IMAGES.std((0, 1, 2))


@pytest.mark.slow
@pytest.mark.parametrize(("crop", "flip"), [(1, False), (0, True), (1, True)])
def test_each_training_image_gets_its_own_crop_and_flip(crop, flip):
    problem = tiny(network=LINEAR, data=(IMAGES, LABELS), crop=crop, flip=flip)
    copies = np.stack([IMAGES[0]] * 300)
    padded = np.pad(IMAGES[0], [(crop, crop), (crop, crop), (0, 0)])
    variants = [
        padded[i : i + 6, j : j + 5] for i, j in itertools.product(range(2 * crop + 1), repeat=2)
    ]
    if flip:
        variants += [variant[:, ::-1] for variant in variants]
    seen = network_inputs(problem, copies, KEY)
    distances = np.abs(seen[:, None] - standardized(np.stack(variants))).max((2, 3, 4))
    assert distances.min(1).max() < 1e-4
    assert set(distances.argmin(1)) == set(range(len(variants)))
    np.testing.assert_allclose(
        network_inputs(problem, copies[:2]), standardized(copies[:2]), atol=1e-5
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("network", "parameters", "stages"),
    [("resnet18", 11_173_962, 10), ("resnet20", 272_474, 11), ("revnet18", 11_185_802, 10)],
)
def test_sizes_of_the_residual_networks(network, parameters, stages):
    """With a 7 x 7 stem and 1,000 classes, this RevNet has the 12.2 million parameters that
    its authors report.
    """
    problem = tiny(network=network, data=(np.zeros((40, 32, 32, 3), np.uint8), np.arange(40) % 10))
    assert (problem.n_parameters, len(problem.model.network.blocks())) == (parameters, stages)


def test_downsampling_averages_squares_of_both_sets():
    problem = tiny(data=(IMAGES, LABELS), validation=(IMAGES, LABELS), downsample=2)
    expected = IMAGES[:, :, :4].reshape(40, 3, 2, 2, 2, 3).mean((2, 4)).astype(np.uint8)
    for samples in (problem.data[0].dataset, problem.validation):
        np.testing.assert_array_equal(everything(samples)[0], expected)
    binary = (IMAGES > 127).astype(np.uint8), LABELS
    halved, _ = everything(tiny(data=binary, validation=binary, downsample=2).validation)
    assert halved.mean() == pytest.approx(binary[0][:, :, :4].mean())


@pytest.mark.xslow
def test_tuning_on_held_out_images_never_reads_the_test_set(tmp_path):
    """The test labels are wrong, so that no learning at all would win on them."""
    labels = np.arange(200) % 2
    images = np.broadcast_to(labels[:, None, None], (200, 2, 2)).astype(np.uint8)
    files = {
        "data": saved(tmp_path, images=images, labels=labels),
        "validation": saved(tmp_path, "test.npz", images=images, labels=1 - labels),
    }
    spec = {
        "name": "tuned",
        "topology": {"kind": "complete", "n": 1},
        "problem": {"kind": "image_classifier", "network": LINEAR} | files,
        "algorithm": {"kind": "sgd", "protocol": "all_reduce"},
        "stop": {"kind": "gradients", "gradients": 20},
        "record": {"count": 1},
        "tune": {
            "seeds": 1,
            "problem": {"validation": files["data"]},
            "algorithm": {"optimizer": {"learning_rate": [1e-9, 0.5, 1e-8]}},
        },
    }
    with pytest.warns(decentral.errors.GridEdgeWarning):
        (result,) = decentral.run(spec, out=tmp_path / "run")
    assert result.algorithm.optimizer.arguments["learning_rate"] == 0.5
    assert result.metrics["validation_accuracy"][0, -1] == 0


def test_dirichlet_partition_is_skewed_and_leaves_out_the_validation_set():
    skewed, iid = (
        image_classifier(8, network=CNN, **options)
        for options in ({"partition": "dirichlet", "alpha": 0.1}, {})
    )
    shares = [
        np.mean([np.bincount(everything(shard)[1]).max() / len(shard) for shard in problem.data])
        for problem in (skewed, iid)
    ]
    assert shares[0] > 0.4 > 0.2 > shares[1]
    assert skewed.model is iid.model
    images = [
        image.tobytes()
        for part in (*skewed.data, skewed.validation)
        for image in everything(part)[0]
    ]
    assert len(images) == len(set(images)) == 1797


@pytest.mark.slow
def test_all_file_layouts_give_the_same_standardized_images(tmp_path):
    np.save(tmp_path / "x.npy", IMAGES)
    np.save(tmp_path / "y.npy", LABELS)
    layouts = [
        {"data": saved(tmp_path, images=IMAGES, labels=LABELS)},
        {
            "data": saved(
                tmp_path, "torch.npz", x=np.moveaxis(IMAGES, 3, 1) / 255, y=LABELS.astype(float)
            )
        },
        {"data": saved(tmp_path, "keras.npz", x_train=IMAGES, y_train=LABELS[:, None])},
        {"data": (str(tmp_path / "x.npy"), tmp_path / "y.npy")},
        {"data": (IMAGES, LABELS.tolist())},
    ]
    for layout in layouts:
        problem = tiny(**layout, validation=layout["data"], network=LINEAR)
        images, labels = everything(problem.data[0].dataset)
        np.testing.assert_allclose(network_inputs(problem, images), standardized(IMAGES), atol=1e-5)
        np.testing.assert_array_equal(labels, LABELS)
    problem = tiny(**layouts[0], validation=(IMAGES[:3], [0, 1, 6]))
    assert jax.eval_shape(problem.initial, KEY)[-1]["bias"].shape == (7,)


@pytest.mark.slow
def test_npy_file_is_not_copied(tmp_path):
    images = np.lib.format.open_memmap(tmp_path / "x.npy", "w+", np.uint8, (2**17, 32, 32))
    np.save(tmp_path / "y.npy", np.arange(len(images)) % 2)
    tracemalloc.start()
    try:
        tiny(data=(tmp_path / "x.npy", tmp_path / "y.npy"))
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
    with raises_invalid("problem.validation_fraction"):
        tiny(data=data, validation=data, validation_fraction=0.1)
    with raises_invalid("problem.path", got="here"):
        tiny(data=data, path="here")
    for path in ("missing.npz", "x.npy", "cifar"):
        with raises_invalid("problem.data", got=path):
            tiny(data=path)


@pytest.mark.parametrize(
    ("name", "value"), [("crop", 8), ("flip", "yes"), ("downsample", 0), ("model_state", "shared")]
)
def test_bad_arguments_are_rejected(name, value):
    with raises_invalid(f"problem.{name}", got=value):
        tiny(**{name: value})


@pytest.mark.parametrize(
    ("name", "network"),
    [
        ("kind", "resnet"),
        ("channels", {"kind": "cnn", "channels": []}),
        ("dropout", {"kind": "cnn", "dropout": 1.0}),
        ("widths", {"kind": "revnet18", "widths": 8}),
        ("channels", {"kind": "resnet20", "channels": [8]}),
    ],
)
def test_bad_networks_are_rejected(name, network):
    with raises_invalid(f"problem.network.{name}"):
        tiny(network=network)
