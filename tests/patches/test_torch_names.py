"""torch's private names still mean what the package takes them for, also those that are used outside the patches."""

import torch
from torch import nn
from torch._C._distributed_c10d import Backend

from decentral.patches import torch_names
from decentral.patches.torch_names import BatchNormBase, NormBase
from decentral.runtime.common_buffers import list_statistics


def test_the_base_classes_cover_their_layers() -> None:
    assert all(issubclass(kind, BatchNormBase) for kind in (nn.BatchNorm1d, nn.BatchNorm3d, nn.SyncBatchNorm))
    assert all(issubclass(kind, NormBase) for kind in (BatchNormBase, nn.InstanceNorm2d))
    assert not issubclass(nn.InstanceNorm2d, BatchNormBase)
    assert not issubclass(nn.GroupNorm, NormBase)


def test_the_norm_of_another_package_has_running_statistics() -> None:
    class ForeignNorm(nn.modules.batchnorm._BatchNorm):
        """Derived from no public class but `nn.Module`."""

    assert list_statistics(ForeignNorm(2), ()) == ["running_mean", "running_var"]


def test_trees_are_taken_apart_and_put_together() -> None:
    tree = {"pair": (1, [2])}
    leaves, structure = torch_names.tree_flatten_with_path(tree)
    assert [torch_names.keystr(path) for path, _ in leaves] == ["['pair'][0]", "['pair'][1][0]"]
    assert torch_names.tree_unflatten(torch_names.tree_leaves(tree), structure) == tree
    assert torch_names.tree_map(str, tree) == {"pair": ("1", ["2"])}


def test_a_write_through_a_view_counts_up_the_version_of_its_base() -> None:
    base = torch.zeros(2)
    view = base[1:]
    version = base._version
    torch._foreach_copy_([view], [torch.ones(1)])
    assert (base._version > version, view._is_view(), base._is_view()) == (True, True, False)


def test_a_module_keeps_its_parts_in_dicts() -> None:
    layer = nn.Linear(1, 1)
    assert layer._parameters["weight"] is layer.weight
    assert nn.Sequential(layer)._modules["0"] is layer
    assert torch.compile(layer, backend="eager")._orig_mod is layer


def test_a_scaler_leaves_an_overflow_to_an_optimizer_that_asks_for_it() -> None:
    class Asking(torch.optim.SGD):
        _step_supports_amp_scaling = True

        def step(self, closure: None = None) -> tuple[bool, float]:
            return bool(self.found_inf), float(self.grad_scale)

    weight = torch.ones((), requires_grad=True)
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
    scaler.scale(weight * torch.inf).backward()
    assert scaler.step(Asking([weight])) == (True, 4.0)


def test_backends_have_a_timeout_and_can_coalesce_transfers() -> None:
    assert {"_start_coalescing", "_end_coalescing", "supports_coalescing"} <= set(dir(Backend))
    assert hasattr(Backend.Options, "_timeout")
