"""The causal transformer of the problems ``language_model``, ``transformer`` and ``moe``."""

from __future__ import annotations

import dataclasses

import jax
import jax.numpy as jnp

from decentral._internal.pytrees import PyTree
from decentral.errors import Conflict, InvalidInput, check_flag, check_integer, check_number
from decentral.model.zoo.layers import (
    Linear,
    at_least_float32,
    attended,
    attention_scores,
    dropout,
    embedding,
    fused_attention,
    layer_norm,
    neutral,
    normal_arrays,
)
from decentral.model.zoo.network import (
    Block,
    Network,
    Output,
    draw_blocks,
    join_streams,
    residual,
    split_streams,
)

BYTE_VALUES = 256
MOST_LAYERS = 256
"""The maximum number of transformer blocks.

The blocks are unrolled, so the time to trace them grows with their number.
"""


@dataclasses.dataclass(frozen=True)
class Experts:
    """The mixture of experts that replaces a block's MLP in :func:`~decentral.problem.moe`.

    Attributes:
        count: The number of experts.
        top_k: The number of experts per token.
        width: The number of hidden units of an expert.
        balance: The weight of the load-balancing loss.
    """

    count: int
    top_k: int
    width: int
    balance: float

    def __post_init__(self) -> None:
        check_integer("problem.expert_width", self.width)
        check_number("problem.balance", self.balance)
        if check_integer("problem.top_k", self.top_k) > check_integer(
            "problem.experts", self.count
        ):
            allowed = f"an integer from 1 to the number of experts, which is {self.count}"
            raise InvalidInput("problem.top_k", self.top_k, allowed)

    def init(self, key: jax.Array, linear: Linear, model_width: int) -> PyTree:
        """Draw the router and the stacked layers of the experts."""
        router_key, in_key, out_key = jax.random.split(key, 3)
        init_stacked = jax.vmap(linear.init, (0, None))
        return {
            "router": linear.init(router_key, (model_width, self.count))["weight"],
            "in": init_stacked(jax.random.split(in_key, self.count), (model_width, self.width)),
            "out": init_stacked(jax.random.split(out_key, self.count), (self.width, model_width)),
        }

    def apply(self, params: PyTree, linear: Linear, x: jax.Array) -> Output:
        """Route tokens ``(batch, length, width)`` to their experts, and sum the outputs."""
        probability = jax.nn.softmax(x @ params["router"])
        best = jax.lax.top_k(probability, self.top_k)[1]
        chosen = jax.nn.one_hot(best, self.count, dtype=x.dtype).sum(-2)
        loads = chosen.mean(1)
        stacked = {"in": params["in"], "out": params["out"]}
        outputs = jax.vmap(lambda expert: _mlp(expert, linear, x))(stacked)
        balance = self.count * (loads / self.top_k * probability.mean(1)).sum(-1)
        return Output(
            jnp.einsum("bte,ebtw->btw", probability * chosen, outputs),
            auxiliary_loss=self.balance * balance.mean(),
            intermediates={"load_expert": loads, "balance": balance},
        )


@dataclasses.dataclass(frozen=True)
class CausalTransformer(Network):
    """The network of :func:`language_model`, :func:`transformer` and :func:`moe`.

    It has GPT-2's architecture: learned position embeddings, layer normalization before each
    sublayer, and MLPs with ``4 * width`` hidden units and the GELU activation. There are about
    ``12 * layers * width**2`` parameters besides the embeddings. Normalization, softmax and the
    loss are computed in float32 even if the parameters are bfloat16.

    The network maps integer tokens ``(batch, length)`` to logits
    ``(batch, length, vocabulary_size)``. A token that is too large for the vocabulary gives NaN.
    The embeddings, each transformer block and the output layer are one stage each.

    Args:
        vocabulary_size: The number of different tokens.
        sequence_length: The largest number of tokens in a sequence.
        width: The size of the residual stream.
        layers: The number of transformer blocks.
        heads: The number of attention heads, which must divide ``width``.
        dropout: The dropout rate of the embeddings and of each sublayer's output.
        tie_embeddings: Whether the output layer uses the weights of the token embedding.
        reversible: Whether the blocks are reversible. There are then two residual streams, each
            of size ``width``.
        linear: The initialization, emulated precision and parametrization of the linear layers.
            None selects GPT-2's initialization, in which the output layer has no bias.
        experts: The mixture of experts that replaces each MLP, or None. It needs ``linear`` in the
            standard parametrization.

    Raises:
        InvalidInput: An argument is out of range or conflicts with another one.

    Example:
        >>> import jax
        >>> from decentral.problem import CausalTransformer
        >>> network, key = CausalTransformer(width=16, layers=1), jax.random.key(0)
        >>> tokens = jax.random.randint(key, (4, 33), 0, 256)
        >>> loss, _ = network.loss(network.init(key), None, (tokens[:, :-1], tokens[:, 1:]), key)
    """

    vocabulary_size: int = BYTE_VALUES
    sequence_length: int = 64
    width: int = 64
    layers: int = 2
    heads: int = 4
    dropout: float = 0.0
    tie_embeddings: bool = False
    reversible: bool = False
    linear: Linear | None = None
    experts: Experts | None = None

    def __post_init__(self) -> None:
        for name in ("vocabulary_size", "sequence_length", "width", "heads"):
            check_integer(f"problem.{name}", getattr(self, name), 1, 2**24)
        check_integer("problem.layers", self.layers, 1, MOST_LAYERS)
        check_number("problem.dropout", self.dropout, high=1.0, below=True)
        check_flag("problem.tie_embeddings", self.tie_embeddings)
        check_flag("problem.reversible", self.reversible)
        if self.width % self.heads:
            raise InvalidInput(
                "problem.heads", self.heads, f"a divisor of problem.width, which is {self.width}"
            )
        if self.tie_embeddings and self.is_mup:
            message = (
                "With parametrization = 'mup', the output layer starts at zero, so it cannot share "
                "the weights of the embedding. Set tie_embeddings to false."
            )
            raise Conflict("problem.tie_embeddings", message, got=True)
        if self.experts is not None and (self.linear is None or self.is_mup):
            raise Conflict(
                "linear",
                "Experts support neither GPT-2's initialization nor µP. Pass linear=Linear().",
            )

    @property
    def is_mup(self) -> bool:
        return self._linear.is_mup

    @property
    def has_independent_samples(self) -> bool:
        return self._linear.has_independent_samples

    @property
    def _linear(self) -> Linear:
        return self.linear or Linear()

    @property
    def _embedding_width(self) -> int:
        return 2 * self.width if self.reversible else self.width

    def blocks(self) -> list[Block]:
        block = residual("block", self._branch, reversible=self.reversible)
        return [Block("stem", self._stem), *[block] * self.layers, Block("head", self._head)]

    def params_of_blocks(self, params: list[PyTree]) -> list[PyTree]:
        if not self.tie_embeddings:
            return params
        return [*params[:-1], params[-1] | {"tokens": params[0]["tokens"]}]

    def scores(self, output: Output, targets: jax.Array) -> dict[str, jax.Array]:
        """Return the accuracy of an output, and any experts' loads and auxiliary loss."""
        scores = super().scores(output, targets)
        if self.experts is not None:
            loads = [
                value
                for name, value in output.intermediates.items()
                if name.startswith("load_expert")
            ]
            for expert, load in enumerate(jnp.concatenate(loads, axis=1).mean(0)):
                scores[f"load_expert_{expert}"] = load
            scores["auxiliary_loss"] = jnp.asarray(output.auxiliary_loss)
        return scores

    def _stem(
        self, params: PyTree, state: None, tokens: jax.Array, key: jax.Array | None
    ) -> Output:
        embedded = embedding(params["tokens"], tokens) + params["positions"][: tokens.shape[1]]
        x = dropout(embedded, self.dropout, key)
        return Output(
            split_streams(x) if self.reversible else x, intermediates={"embedding": embedded}
        )

    def _branch(self, params: PyTree, state: None, x: jax.Array, key: jax.Array | None) -> Output:
        """Return the sum of the attention and the feed-forward layer, as one residual branch."""
        linear = self._linear
        # With two axes, the gradients of the weights are plain matrix products, which XLA
        # computes faster.
        tokens = x.reshape(-1, self.width)
        # The layer "mix" computes the queries, keys and values together.
        qkv = linear.apply(params["mix"], layer_norm(params["norm_1"], tokens)).reshape(
            *x.shape[:-1], -1
        )
        # µP divides the scores by the head size instead of its square root.
        head_size_exponent = -1.0 if self.is_mup else -0.5
        scores = attention_scores(qkv, self.heads, head_size_exponent)
        # With the fused kernel, the compiler drops the scores unless they are observed.
        values = fused_attention(qkv, self.heads, head_size_exponent)
        if values is None:
            values = attended(at_least_float32(scores), qkv, self.heads)
        values = values.reshape(tokens.shape).astype(x.dtype)
        attention = dropout(linear.apply(params["out"], values), self.dropout, key)
        normalized = layer_norm(params["norm_2"], tokens + attention)
        if self.experts is None:
            feed_forward = Output(_mlp(params["feed_forward"], linear, normalized))
        else:
            feed_forward = self.experts.apply(
                params["feed_forward"], linear, normalized.reshape(x.shape)
            )
        # Another site gives this dropout a different mask than the attention's, from the same key.
        feed_forward_output = dropout(feed_forward.value, self.dropout, key, site=1).reshape(
            x.shape
        )
        attention = attention.reshape(x.shape)
        return Output(
            attention + feed_forward_output,
            # The blocks' auxiliary losses are summed, so this gives their mean.
            auxiliary_loss=feed_forward.auxiliary_loss / self.layers,
            intermediates={
                "scores": scores,
                "attention": attention,
                "feed-forward": feed_forward_output,
                **feed_forward.intermediates,
            },
        )

    def _head(self, params: PyTree, state: None, x: PyTree, key: jax.Array | None) -> Output:
        x = join_streams(x)
        rows = layer_norm(params["norm"], x.reshape(-1, x.shape[-1]))
        layer = {"weight": params["tokens"].T} if self.tie_embeddings else params["dense"]
        logits = at_least_float32(self._linear.apply_output(layer, rows)).reshape(*x.shape[:-1], -1)
        return Output(logits, intermediates={"logits": logits})

    def init(self, key: jax.Array) -> list[PyTree]:
        if self.linear is None:
            return self._init_like_gpt2(key)
        return draw_blocks(
            key, [self._init_stem, *[self._init_block] * self.layers, self._init_head]
        )

    def _init_stem(self, key: jax.Array) -> PyTree:
        token_key, position_key = jax.random.split(key)
        scale = 1.0 if self.is_mup else 0.02
        width = self._embedding_width
        return {
            "tokens": scale
            * jax.random.normal(token_key, (self.vocabulary_size, width), jnp.float32),
            "positions": scale
            * jax.random.normal(position_key, (self.sequence_length, width), jnp.float32),
        }

    def _init_block(self, key: jax.Array) -> PyTree:
        linear = self._linear
        width = self.width
        mix_key, out_key, feed_forward_key = jax.random.split(key, 3)
        if self.experts is None:
            first, second = jax.random.split(feed_forward_key)
            feed_forward = {
                "in": linear.init(first, (width, 4 * width)),
                "out": linear.init(second, (4 * width, width)),
            }
        else:
            feed_forward = self.experts.init(feed_forward_key, linear, width)
        return {
            "norm_1": neutral(width),
            "mix": linear.init(mix_key, (width, 3 * width)),
            "out": linear.init(out_key, (width, width)),
            "norm_2": neutral(width),
            "feed_forward": feed_forward,
        }

    def _init_head(self, key: jax.Array) -> PyTree:
        params = {"norm": neutral(self._embedding_width)}
        if not self.tie_embeddings:
            params["dense"] = self._linear.init_output(
                key, (self._embedding_width, self.vocabulary_size)
            )
        return params

    def _init_like_gpt2(self, key: jax.Array) -> list[PyTree]:
        """Return each stage's parameters.

        The weights are drawn at once, and used in the order of ``shapes``.
        """
        width = self.width
        shapes = [
            (self.vocabulary_size, self._embedding_width),
            (self.sequence_length, self._embedding_width),
        ]
        # A block has the joint query, key and value projection ("mix"), the attention's output
        # and two MLP layers.
        shapes += [
            (width, 3 * width),
            (width, width),
            (width, 4 * width),
            (4 * width, width),
        ] * self.layers
        if not self.tie_embeddings:
            shapes.append((self._embedding_width, self.vocabulary_size))
        # This is GPT-2's 0.02 at a width of about 600. With that constant, narrow models stall at
        # the unigram loss.
        standard_deviation = 0.5 * width**-0.5
        weights = (standard_deviation * array for array in normal_arrays(key, shapes))
        # As in GPT-2, this keeps the variance that all 2 * layers sublayers add
        # independent of the depth.
        residual_scale = (2 * self.layers) ** -0.5

        def next_dense_layer(scale: float = 1.0) -> PyTree:
            weight = scale * next(weights)
            return {"weight": weight, "bias": jnp.zeros(weight.shape[1], jnp.float32)}

        embeddings = {"tokens": next(weights), "positions": next(weights)}
        blocks = [
            {
                "norm_1": neutral(width),
                "mix": next_dense_layer(),
                "out": next_dense_layer(residual_scale),
                "norm_2": neutral(width),
                "feed_forward": {"in": next_dense_layer(), "out": next_dense_layer(residual_scale)},
            }
            for _ in range(self.layers)
        ]
        head = {"norm": neutral(self._embedding_width)}
        if not self.tie_embeddings:
            head["dense"] = {"weight": next(weights)}
        return [embeddings, *blocks, head]


def _mlp(params: PyTree, linear: Linear, x: jax.Array) -> jax.Array:
    return linear.apply(params["out"], jax.nn.gelu(linear.apply(params["in"], x)))
