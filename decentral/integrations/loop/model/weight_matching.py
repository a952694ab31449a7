"""Weight matching for a wrapped model: checks the argument, and computes this node's part of a matched average.

Weight matching permutes the hidden units of a model into the order of another model, so that an average joins units
that do the same. `Session.wrap` and `ModelAverage` use this module.
"""

from typing import TYPE_CHECKING
from zlib import crc32

from torch import Tensor

from decentral.errors import ConfigError
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.replica.flat_model import FlatModel

if TYPE_CHECKING:
    from decentral.nn.weight_matching import WeightMatching


def fit_matching(matching: object, flat: FlatModel) -> "WeightMatching | None":
    """Check the user's argument `weight_matching`, and adapt it to the layout of the vector that nodes exchange.

    Raises:
        ConfigError: `matching` is neither None nor a WeightMatching of this model, or the model is divided over ranks.
    """
    if matching is None:
        return None
    from decentral.nn.weight_matching import WeightMatching

    if not isinstance(matching, WeightMatching):
        raise ConfigError(
            f"found a {type(matching).__name__} as weight_matching; required: WeightMatching(model, inputs) of "
            "decentral.nn, with a small batch of inputs"
        )
    if flat.copies.size > 1:
        raise ConfigError(
            "found ranks_per_node, with which each rank exchanges a shard; weight matching needs whole models"
        )
    if flat.is_sharded:
        raise ConfigError(
            "found a model that FSDP shards; weight matching needs whole parameters: omit weight_matching"
        )
    return matching.for_layout(flat.layout)


def check_same_matching(matching: "WeightMatching | None", driver: RankDriver) -> None:
    """Raise ConfigError if the ranks differ in their matching. All ranks call this function together.

    Ranks with different matchings would enter different collectives.
    """
    digests = driver.gather({driver.hosted_nodes[0]: [float(crc32(repr(matching).encode()))]})
    first, *rest = driver.living_nodes
    others = [node for node in rest if digests[node] != digests[first]]
    if others:
        raise ConfigError(
            f"found a different weight_matching on rank {others[0]} than on rank {first}; pass the same one to "
            "decentral.evaluate_averaged on every rank"
        )


def match_summand(
    matching: "WeightMatching", flat: FlatModel, driver: RankDriver, summand: Tensor, weight: float | None
) -> tuple[Tensor, dict[str, Tensor]]:
    """Return this node's summand of the average `(d,)` and its buffers, with their hidden units permuted.

    The units are put into the order of the first living node's model. The module itself is not changed.

    All ranks call this function together. `summand` and `weight` are the results of `Replica.averaging_weight`.
    If `weight` is None, the summand is the node's model. Otherwise it may differ from the model and is matched
    separately, while the buffers still follow the model's permutation.
    """
    (node,) = driver.hosted_nodes
    shares = {} if weight is None else {node: (summand, weight)}
    from decentral.runtime.matched_models import match_models

    matched = match_models(matching, flat.layout, driver, {node: flat.x}, shares)
    buffers = matching.permute(dict(flat.module.named_buffers()), matched.permutations[node])
    matched_summand = matched.shares[node][0] if shares else matched.models[node]
    return matched_summand, buffers
