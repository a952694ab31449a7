"""The section `model:`."""

from typing import Annotated, Any, Literal

from pydantic import Discriminator, Field, Tag

from decentral.config.section import OWN_CODE, PRETRAINED, SECTION_LIST, NameShorthand, OwnCode, Section, get_tag


class Logistic(Section):
    """Logistic regression for two classes, with one weight for each feature, initialized to 0.

    `optimizer.weight_decay` is its regularization lambda, as in the loss + lambda/2 ||x||^2.
    """

    name: Literal["logistic"]
    bias: bool = False
    """Whether the model has a bias, which is regularized too."""


class Linear(Section):
    """One linear layer on the flattened sample: softmax regression with an output for each class, or least squares."""

    name: Literal["linear"]
    bias: bool = True
    """Whether the layer has a bias; set false for `quadratics`."""


class MLP(Section):
    """Fully connected layers with ReLU between them."""

    name: Literal["mlp"]
    hidden: list[Annotated[int, Field(ge=1)]] = Field([64])
    """Widths of the hidden layers."""
    gain: float = Field(1.0, gt=0)
    """Factor on the outputs, for optimizers that fix the weights' norms."""


class CNN(Section):
    """Two 3x3 convolutions with GroupNorm and ReLU, pooling after each, and one linear layer."""

    name: Literal["cnn"]
    channels: int = Field(16, ge=2, multiple_of=2)
    """Channels of the first convolution; the second has twice as many. GroupNorm has two groups (Lin et al. 2021)."""


class ResNet20(Section):
    """ResNet-20 of He et al. 2016, for small images: 269,722 parameters for CIFAR-10."""

    name: Literal["resnet20"]
    norm: Literal["batch", "group", "evo"] = "group"
    """batch: BatchNorm, as published. group: GroupNorm with two groups. evo: EvoNorm-S0. The last two do not depend on
    the other samples of a minibatch, and so suit non-IID data."""


class GRU(Section):
    """A language model: an embedding, a gated recurrent unit, and one linear layer over the vocabulary."""

    name: Literal["gru"]
    width: int = Field(128, ge=1)
    """Size of the embedding and of each layer's hidden state."""
    layers: int = Field(1, ge=1, le=64)
    """Number of stacked recurrent layers."""


class GPT(Section):
    """A language model: a small transformer with causal attention and pre-LayerNorm blocks."""

    name: Literal["gpt"]
    width: int = Field(64, ge=2)
    """Embedding dimension; `heads` must divide it."""
    heads: int = Field(4, ge=1)
    """Attention heads of each block."""
    layers: int = Field(2, ge=1, le=64)
    """Number of blocks. Each has attention, then an MLP of four times the width."""
    dropout: float = Field(0.0, ge=0, lt=1)
    """Dropout probability of a block's outputs."""


class LoRA(Section):
    """Low-rank adapters (Hu et al. 2022), through peft: only the adapters and a new head are trained and sent."""

    rank: int = Field(8, ge=1)
    """Rank r of each adapter."""
    alpha: float = Field(16.0, gt=0)
    """An adapter's output is multiplied by alpha / r."""
    modules: list[str] | None = Field(None, min_length=1)
    """Layers that get an adapter, such as [q_proj, v_proj]; by default all linear ones but the output layer."""


class Pretrained(Section):
    """A model from Hugging Face Transformers, with the head that the targets need."""

    name: str
    """Model ID, such as distilbert/distilgpt2, or a local folder, such as ./model."""
    lora: LoRA | None = None
    """LoRA adapters to train instead of all weights; `{}` gives the defaults."""


def get_model_tag(raw: Any) -> str | None:
    """Return the name that selects a section of `model`; PRETRAINED for one with a slash."""
    name = raw.get("name") if isinstance(raw, dict) else getattr(raw, "name", None)
    return PRETRAINED if isinstance(name, str) and "/" in name and ":" not in name else get_tag(raw)


_OneModel = (
    Annotated[Linear, Tag("linear")]
    | Annotated[Logistic, Tag("logistic")]
    | Annotated[MLP, Tag("mlp")]
    | Annotated[CNN, Tag("cnn")]
    | Annotated[ResNet20, Tag("resnet20")]
    | Annotated[GRU, Tag("gru")]
    | Annotated[GPT, Tag("gpt")]
    | Annotated[Pretrained, Tag(PRETRAINED)]
    | Annotated[OwnCode, Tag(OWN_CODE)]
)
Model = Annotated[_OneModel, Discriminator(get_model_tag), NameShorthand]


def _get_models_tag(raw: Any) -> str | None:
    return SECTION_LIST if isinstance(raw, list) else get_model_tag(raw)


Models = Annotated[
    _OneModel | Annotated[list[Model], Field(min_length=1), Tag(SECTION_LIST)],
    Discriminator(_get_models_tag),
    NameShorthand,
]
"""The model of all nodes, or one for each of some equal groups of consecutive nodes."""
