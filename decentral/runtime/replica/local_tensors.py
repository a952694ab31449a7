"""The parameters and buffers that stay each rank's own, as they do under torch's DDP.

They are those that the model tells DDP to ignore, such as a rank's experts, and the optimizer's parameters outside the
model, such as the weights of a loss. They are in no vector and no message, and may differ in shape from rank to rank.
"""

from dataclasses import dataclass

from torch import Tensor, nn
from torch.optim import Optimizer

from decentral.patches.ddp_internals import read_ignored_names
from decentral.runtime.replica.joint_model import list_members


@dataclass(frozen=True, eq=False)
class LocalTensors:
    """The tensors of a wrapped model and of its optimizer that ranks neither copy nor average; by default none.

    Attributes:
        names: all names that the local parameters and buffers have in the wrapped module.
        parameters: the optimizer's local parameters, within the module or outside it, in the optimizer's order.
    """

    names: frozenset[str] = frozenset()
    parameters: tuple[nn.Parameter, ...] = ()


def find_local_tensors(module: nn.Module, optimizer: Optimizer) -> LocalTensors:
    """Return the tensors that torch's DDP would leave to each rank, if it wrapped the module."""
    ignored_ids = set()
    for member in list_members(module):
        model = getattr(member, "_orig_mod", member)  # torch.compile adds a prefix, which the listed names lack
        listed_names = read_ignored_names(model)
        ignored_ids |= {id(tensor) for name, tensor in _name_tensors(model).items() if name in listed_names}
    names = frozenset(name for name, tensor in _name_tensors(module).items() if id(tensor) in ignored_ids)
    shared_ids = {id(parameter) for parameter in module.parameters()} - ignored_ids
    optimized = (parameter for group in optimizer.param_groups for parameter in group["params"])
    return LocalTensors(names, tuple(parameter for parameter in optimized if id(parameter) not in shared_ids))


def _name_tensors(module: nn.Module) -> dict[str, Tensor]:
    """Return the module's parameters and buffers by name; a tied one is there under each of its names."""
    return dict([*module.named_parameters(remove_duplicate=False), *module.named_buffers(remove_duplicate=False)])
