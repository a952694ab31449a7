"""Hooks on parameters that do not keep a dropped model alive."""

from collections.abc import Callable
from weakref import WeakMethod

from torch import Tensor
from torch.utils.hooks import RemovableHandle


def call_after_gradient(parameter: Tensor, method: Callable[[Tensor], None]) -> RemovableHandle:
    """Call a method whenever a parameter's `grad` has been accumulated, for as long as the method's object exists.

    The garbage collector does not see what such a hook holds, so it would never free an object that has the parameter.
    """
    reference = WeakMethod(method)

    def call(parameter: Tensor) -> None:
        if (alive := reference()) is not None:
            alive(parameter)

    handle: RemovableHandle = parameter.register_post_accumulate_grad_hook(call)  # type: ignore[no-untyped-call]
    return handle
