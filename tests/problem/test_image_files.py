"""The files of MNIST and CIFAR: where they are found, how they are read, and their download."""

import functools
import hashlib
import http.server
import shutil
import threading

import numpy as np
import pytest

from decentral.cli import main as cli
from decentral.data import images
from decentral.problem import image_classifier, mlp
from tests.helpers.errors import raises_invalid
from tests.helpers.image_files import write_cifar, write_idx


@pytest.fixture(autouse=True)
def only_local_data(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(images, "ROOTS", images.ROOTS[:1])


def loaded(name, **options):
    """Return the training and the test set of a problem."""
    problem = image_classifier(1, network="mlp", data=name, batch_size=2, **options)
    return [
        part.read(np.arange(len(part))) for part in (problem.data[0].dataset, problem.validation)
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("folder", "path", "compressed"),
    [
        ("data/fashion-mnist", None, True),
        ("root/FashionMNIST/raw", "root", False),
        ("mine", "mine", True),
    ],
)
def test_idx_files_of_debian_torchvision_and_the_user(tmp_path, folder, path, compressed):
    parts = write_idx(tmp_path / folder, compressed=compressed)
    for (pixels, labels), expected in zip(
        loaded("fashion_mnist", path=path), parts.values(), strict=True
    ):
        np.testing.assert_array_equal(pixels[..., 0], expected[0])
        np.testing.assert_array_equal(labels, expected[1])
    assert mlp(2, data="fashion_mnist", path=path, hidden=(128,)).n_parameters == 101_770


def test_fashion_mnist_is_not_mistaken_for_mnist(tmp_path):
    write_idx(tmp_path / "data/fashion-mnist")
    write_idx(tmp_path / "data")
    with raises_invalid("problem.path", "decentral download mnist"):
        loaded("mnist")


@pytest.mark.parametrize(
    ("classes", "folder"), [(10, "cifar-10-batches-bin"), (100, "cifar-100-binary")]
)
def test_cifar_is_read_plane_after_plane_with_its_fine_labels(tmp_path, classes, folder):
    *training, test = write_cifar(tmp_path / "data" / folder, classes).values()
    for (pixels, labels), records in zip(
        loaded(f"cifar{classes}"), (np.concatenate(training), test), strict=True
    ):
        np.testing.assert_array_equal(labels, records[:, -3073])
        np.testing.assert_array_equal(pixels[:, 5, 7, 2], records[:, -3072 + 1024 * 2 + 32 * 5 + 7])


def test_a_validation_fraction_replaces_the_test_set(tmp_path):
    parts = write_idx(tmp_path / "data/mnist")
    (training, _), (held_out, _) = loaded("mnist", validation_fraction=0.25)
    assert len(held_out) == 5
    assert sorted(map(bytes, [*training, *held_out])) == sorted(map(bytes, parts["train"][0]))


def test_the_pickles_of_torchvision_point_to_the_binary_version(tmp_path):
    (tmp_path / "root/cifar-10-batches-py").mkdir(parents=True)
    (tmp_path / "root/cifar-10-batches-py/test_batch").write_bytes(b"\x80\x02}q\x00.")
    with raises_invalid("problem.path", "binary", "decentral download cifar10 --to root"):
        loaded("cifar10", path="root")


@pytest.mark.parametrize(
    "content", [b"", b"\0\0\x08\x01\0\0\0\x14", b"\x0a" + bytes(3072), bytes(3072)]
)
def test_damaged_files_are_rejected(tmp_path, content):
    write_cifar(tmp_path)
    write_idx(tmp_path, compressed=False)
    for name, file in (("cifar10", "data_batch_2.bin"), ("mnist", "t10k-labels-idx1-ubyte")):
        (tmp_path / file).write_bytes(content)
        with raises_invalid("problem.path"):
            loaded(name, path=str(tmp_path))


@pytest.mark.parametrize("shape", [(0, 28, 28), (20, 0, 28), (20, 7, 7)])
def test_test_images_that_are_empty_or_of_another_size_are_rejected(tmp_path, shape):
    write_idx(tmp_path, compressed=False)
    for name, sizes in (("images-idx3", shape), ("labels-idx1", shape[:1])):
        header = bytes([0, 0, 8, len(sizes)]) + np.array(sizes, ">u4").tobytes()
        (tmp_path / f"t10k-{name}-ubyte").write_bytes(header + bytes(int(np.prod(sizes))))
    with raises_invalid("problem.path"):
        loaded("mnist", path=str(tmp_path))


@pytest.fixture
def mirror(tmp_path, monkeypatch):
    """The address of a local server for the folder ``mirror``."""
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=tmp_path / "mirror")
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["mnist", "cifar10"])
def test_a_download_is_verified_and_then_found(tmp_path, monkeypatch, capsys, mirror, name):
    write_idx(tmp_path / "mirror")
    write_cifar(tmp_path / "cifar-10-batches-bin")
    shutil.make_archive("mirror/cifar-10-binary", "gztar", base_dir="cifar-10-batches-bin")
    assert cli.main(["download", name, "--mirror", mirror]) == 2
    assert "SHA256" in capsys.readouterr().err
    assert not [path for path in (tmp_path / "data").rglob("*") if path.is_file()]

    for file in images.IMAGE_SETS[name].checksums:
        checksum = hashlib.sha256((tmp_path / "mirror" / file).read_bytes()).hexdigest()
        monkeypatch.setitem(images.IMAGE_SETS[name].checksums, file, checksum)
    assert cli.main(["download", name, "--mirror", mirror]) == 0
    assert loaded(name)

    contents = {path: path.read_bytes() for path in (tmp_path / "data").rglob("*test_batch*")}
    contents |= {path: path.read_bytes() for path in (tmp_path / "data").rglob("t10k*")}
    for path in contents:
        path.write_bytes(contents[path][:10])
    assert cli.main(["download", name, "--mirror", mirror]) == 0
    assert contents
    assert {path: path.read_bytes() for path in contents} == contents
