"""Small random data sets in the file formats of MNIST and CIFAR."""

import gzip
from pathlib import Path

import numpy as np


def write_idx(folder: Path, *, compressed: bool = True, count: int = 20) -> dict[str, tuple]:
    """Write MNIST's four files, and return the images and labels of ``"train"`` and ``"t10k"``."""
    folder.mkdir(parents=True, exist_ok=True)
    rng = np.random.default_rng(0)
    parts = {}
    for part in ("train", "t10k"):
        parts[part] = (
            rng.integers(256, size=(count, 28, 28), dtype=np.uint8),
            np.arange(count, dtype=np.uint8) % 10,
        )
        for name, array in zip(("images-idx3", "labels-idx1"), parts[part], strict=True):
            content = (
                bytes([0, 0, 8, array.ndim])
                + np.array(array.shape, ">u4").tobytes()
                + array.tobytes()
            )
            if compressed:
                (folder / f"{part}-{name}-ubyte.gz").write_bytes(gzip.compress(content))
            else:
                (folder / f"{part}-{name}-ubyte").write_bytes(content)
    return parts


def write_cifar(folder: Path, classes: int = 10, count: int = 10) -> dict[str, np.ndarray]:
    """Write the files of CIFAR-10 or CIFAR-100, and return their records by name."""
    folder.mkdir(parents=True, exist_ok=True)
    rng = np.random.default_rng(0)
    names = (
        [*(f"data_batch_{k}" for k in range(1, 6)), "test_batch"]
        if classes == 10
        else ["train", "test"]
    )
    records = {}
    for name in names:
        records[name] = rng.integers(256, size=(count, 3073 + (classes == 100)), dtype=np.uint8)
        records[name][:, -3073] = classes - 1 - np.arange(count) % 10
        (folder / f"{name}.bin").write_bytes(records[name].tobytes())
    return records
