"""The sections of `sparsity:`: a smaller model that is trained within the dense one, and deployed in its place."""

from typing import Annotated, Any, Literal

from pydantic import BeforeValidator, Field

from decentral.config.section import ByName, NameShorthand, Section


def _expand_names(raw: Any) -> Any:
    """Read a single name as a list, and numbers as the names that the layers of a Sequential have."""
    names = [raw] if isinstance(raw, str | int) else raw
    return [str(name) if isinstance(name, int) else name for name in names] if isinstance(names, list) else names


LayerNames = Annotated[list[str], Field(min_length=1), BeforeValidator(_expand_names)]


class Dense(Section):
    """No sparsity."""

    name: Literal["none"]


class _OfLayers(Section):
    layers: LayerNames | None = None
    """Layers to sparsify, with * as a wildcard; by default all with a weight matrix or filters."""
    exclude: LayerNames | None = None
    """Names of layers to exclude."""


class DPF(_OfLayers):
    """Dynamic pruning with feedback (Lin et al. 2020): the gradient of the pruned model updates the dense one."""

    name: Literal["dpf"]
    amount: float = Field(0.9, ge=0, lt=1)
    """Fraction of the weights that are 0 in the deployed model; biases and other vectors are not pruned."""
    every: int = Field(1, ge=1)
    """Steps between updates of the mask. The paper's 16 saves time, but needs a small or decaying learning rate."""
    ramp: int = Field(0, ge=0)
    """Steps over which the sparsity during training rises from 0. Evaluations always use the full `amount`."""
    per: Literal["model", "tensor"] = "model"
    """Whether weights are ranked across the whole model, or within each tensor."""
    gossip: Literal["dense", "mask"] = "dense"
    """What dsgd sends: all weights, or those of the deployed model. Centralized baselines are not affected."""
    consensus_step: float | None = Field(None, gt=0, le=1)
    """Consensus step size gamma, for `gossip: mask`; 0.3 by default."""


class Core(_OfLayers):
    """A narrow core that is trained alternately with the whole network (Mohtashami, Jaggi and Stich 2022)."""

    name: Literal["core"]
    width: float = Field(0.5, gt=0, le=1)
    """Fraction of each hidden layer's units in the core."""
    every: int = Field(2, ge=1)
    """One step in `every`, the last, trains only the core."""
    deployed: Literal["core", "full"] = "core"
    """The network that is evaluated and saved."""
    low_rank: bool = False
    """Whether the core consists of the factors that `decentral.nn.add_low_rank` has added to your own model."""


class TRP(_OfLayers):
    """Trained rank pruning (Xu et al. 2020): singular values are truncated during training."""

    name: Literal["trp"]
    energy: float = Field(0.99, gt=0, le=1)
    """Fraction of the sum of squared singular values that a truncation keeps."""
    every: int = Field(20, ge=1)
    """Steps between truncations."""
    nuclear: float = Field(0.0, ge=0)
    """Weight of the nuclear norm in the loss; above 0 it costs an SVD of each weight in every step."""


SparsitySection = Annotated[Dense | DPF | Core | TRP, ByName, NameShorthand]
