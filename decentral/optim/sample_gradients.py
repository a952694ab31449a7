"""Gradients of single samples, through `torch.func`."""

from contextlib import nullcontext

import torch
from torch import Tensor, nn
from torch.func import functional_call, grad, vmap
from torch.nn.attention import SDPBackend, sdpa_kernel

from decentral.config.user_code import describe_error
from decentral.errors import ConfigError
from decentral.interface.local_problem import LossFunction, use_evaluation_mode
from decentral.interface.sample_weights import SampleWeights, scale_samples

_MAX_NUMBERS = 1 << 24  # in all gradients of one pass


def differentiate_samples(module: nn.Module, loss: LossFunction, inputs: Tensor, targets: Tensor) -> list[Tensor]:
    """Compute each sample's gradient, `(b, numel)` for each trained parameter; `grad` and buffers stay as they are.

    Raises:
        ConfigError: `torch.func` cannot transform the model or the loss.
    """
    trained = {name: parameter.detach() for name, parameter in module.named_parameters() if parameter.requires_grad}
    buffers = {name: buffer.clone() for name, buffer in module.named_buffers()}
    axis = None
    is_recurrent = any(isinstance(layer, nn.RNNBase) for layer in module.modules())
    if is_recurrent:  # under vmap they fail with common weights
        axis, trained = 0, {name: each.expand(len(inputs), *each.shape) for name, each in trained.items()}

    def compute_loss(parameters: dict[str, Tensor], sample: Tensor, target: Tensor) -> Tensor:
        return loss(functional_call(module, (parameters, buffers), (sample[None],)), target[None])

    # Fused attention and cuDNN's recurrent layers have no rule for vmap.
    with sdpa_kernel(SDPBackend.MATH), torch.backends.cudnn.flags(enabled=False) if is_recurrent else nullcontext():
        try:
            found = vmap(grad(compute_loss), (axis, 0, 0), randomness="different")(trained, inputs, targets)
        except Exception as error:
            statistics = "running statistics, " if module.training else ""
            raise ConfigError(
                f"torch.func cannot compute the gradients of single samples: {describe_error(error)}; use a model "
                f"without {statistics}.item() and branches on its inputs",
                ("model",),
            ) from error
    return [gradient.reshape(len(inputs), -1) for gradient in found.values()]


def sum_sample_gradients(
    module: nn.Module, loss: LossFunction, inputs: Tensor, targets: Tensor
) -> tuple[Tensor, Tensor]:
    """Return `sum_k g_k`, `(d,)`, and `sum_k ||g_k||^2`, `()`, of the samples' gradients in evaluation mode.

    In training mode, a sample has no gradient of its own if the model normalizes over the batch. The g_k include
    the samples' weights in the loss, so that their mean is the gradient of the batch.
    """
    trained = [parameter for parameter in module.parameters() if parameter.requires_grad]
    dtype = torch.promote_types(trained[0].dtype, torch.float32)
    total = torch.zeros(sum(each.numel() for each in trained), dtype=dtype, device=trained[0].device)
    squares, size = total.new_zeros(()), max(1, _MAX_NUMBERS // len(total))
    weights = SampleWeights.of(loss)
    columns = inputs, targets, weights.normalize(targets)
    with use_evaluation_mode(module):
        for some_inputs, some_targets, factors in zip(*(torch.split(column, size) for column in columns), strict=True):
            blocks = [
                each.detach().to(dtype) for each in differentiate_samples(module, loss, some_inputs, some_targets)
            ]
            if weights.applies_to(targets):
                blocks = [scale_samples(block, factors) for block in blocks]
            total += torch.cat([block.sum(0) for block in blocks])
            squares += torch.cat([torch.linalg.vector_norm(block, dim=1) for block in blocks]).square().sum()
    return total, squares
