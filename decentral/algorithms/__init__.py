"""The methods, one file each, named as in the literature; `decentral.config.registry` lists them.

`from decentral.algorithms import DSGD` imports only that method's module. Each family of FAMILIES is also a dict of its
methods, by the names that experiments use, and has its own battery of tests.
"""

from functools import cache
from typing import Any

from decentral.config.registry import METHODS, class_of, import_class, method_named

FAMILIES = {
    "CONTROLLERS": "decentral.algorithms.gossip.consensus_control:ConsensusControl",
    "ROBUST_METHODS": "decentral.algorithms.robust.robust_method:RobustMethod",
    "TOKEN_METHODS": "decentral.algorithms.tokens.token_method:TokenMethod",
    "SERVER_METHODS": "decentral.algorithms.federated.server_method:ServerMethod",
    "HUB_METHODS": "decentral.algorithms.hub.hub_method:HubMethod",
    "ASYNCHRONOUS_METHODS": "decentral.algorithms.asynchronous.asynchronous_method:AsynchronousMethod",
    "STREAMING_METHODS": "decentral.algorithms.gossip.streaming_method:StreamingMethod",
    "SEPARATE_MODELS_METHODS": "decentral.algorithms.distillation.separate_models_method:SeparateModelsMethod",
    "PRIVATE_METHODS": "decentral.algorithms.private.private_method:PrivateMethod",
    "ALGORITHMS": "decentral.interface.algorithm:Algorithm",
}
"""Base class of each family. A method is in the first one that it extends; those that torch's DDP runs are in none."""


@cache
def _methods_by_family() -> dict[str, dict[str, type[Any]]]:
    bases = {family: import_class(path) for family, path in FAMILIES.items()}
    found: dict[str, dict[str, type[Any]]] = {family: {} for family in FAMILIES}
    for name in METHODS:
        method = class_of(name)
        if not method.uses_torch_ddp:
            found[next(family for family, base in bases.items() if issubclass(method, base))][name] = method
    return found


def __getattr__(name: str) -> Any:
    if name in FAMILIES:
        return _methods_by_family()[name]
    if method := method_named(name):
        return class_of(method)
    for path in FAMILIES.values():
        if path.endswith(f":{name}"):
            return import_class(path)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
