"""The standardization and augmentation of images, as a part of a network's first block."""

from __future__ import annotations

import dataclasses

import jax
import jax.numpy as jnp

from decentral._internal.pytrees import PyTree
from decentral.model.zoo.network import Block, Network, Output


@dataclasses.dataclass(frozen=True)
class Preprocessed(Network):
    """A network that takes raw pixels, so that the data set stays in bytes.

    Attributes:
        network: The network that classifies the standardized images.
        mean: The mean of each color.
        deviation: The standard deviation of each color.
        crop: The black border, in pixels, that a training image gets before a random part of its
            own size is cut out.
        flip: Whether half of the training images are mirrored horizontally.
    """

    network: Network
    mean: tuple[float, ...]
    deviation: tuple[float, ...]
    crop: int
    flip: bool

    @property
    def is_mup(self) -> bool:
        return self.network.is_mup

    def init(self, key: jax.Array) -> list[PyTree]:
        return self.network.init(key)

    def blocks(self) -> list[Block]:
        first, *others = self.network.blocks()

        def forward(
            params: PyTree, state: PyTree, images: jax.Array, key: jax.Array | None
        ) -> Output:
            if key is not None and (self.crop or self.flip):
                key, augmentation_key = jax.random.split(key)
                images = self._augmented(images, augmentation_key)
            dtype = jax.tree.leaves(params)[0].dtype
            mean, deviation = jnp.array(
                [self.mean, self.deviation], jnp.promote_types(dtype, jnp.float32)
            )
            return first.forward(params, state, ((images - mean) / deviation).astype(dtype), key)

        return [dataclasses.replace(first, forward=forward), *others]

    def _augmented(self, images: jax.Array, key: jax.Array) -> jax.Array:
        count, height, width, _ = images.shape
        crop_key, flip_key = jax.random.split(key)
        top, left = jax.random.randint(crop_key, (2, count, 1), 0, 2 * self.crop + 1, jnp.int32)
        rows = top + jnp.arange(height)
        columns = left + jnp.arange(width)
        if self.flip:
            is_flipped = jax.random.bernoulli(flip_key, jnp.float32(0.5), (count, 1))
            columns = jnp.where(is_flipped, columns[:, ::-1], columns)
        border = (self.crop, self.crop)
        padded = jnp.pad(images, [(0, 0), border, border, (0, 0)])
        return padded[jnp.arange(count)[:, None, None], rows[:, :, None], columns[:, None, :]]
