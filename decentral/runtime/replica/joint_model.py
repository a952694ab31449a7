"""Makes one module of the models that a script trains with one optimizer, such as a generator and its text encoder."""

from collections.abc import Iterable, Sequence

from torch import nn
from torch.optim import Optimizer


class JointModel(nn.ModuleList):
    """Several models that the script calls one by one. It is in training mode if any of them is."""

    @property
    def training(self) -> bool:
        return any(model.training for model in self)

    @training.setter
    def training(self, _mode: bool) -> None:
        """Do nothing: `train` also sets the mode of each model."""


def find_owners(optimizer: Optimizer, models: Iterable[nn.Module]) -> list[nn.Module]:
    """Return, in their order, those models that have a parameter of the optimizer which no earlier one has."""
    unowned = {parameter for group in optimizer.param_groups for parameter in group["params"]}
    owners = []
    for model in models:
        if not unowned.isdisjoint(model.parameters()):
            unowned -= {*model.parameters()}
            owners.append(model)
    return owners


def join_models(models: Sequence[nn.Module]) -> nn.Module:
    """Return the module to wrap for some models; a single model is that itself."""
    return models[0] if len(models) == 1 else JointModel(models)


def list_members(module: nn.Module) -> list[nn.Module]:
    """Return the modules by which a script may refer to a wrapped one."""
    return [module, *module] if isinstance(module, JointModel) else [module]
