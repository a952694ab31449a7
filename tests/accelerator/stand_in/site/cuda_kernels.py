"""Computes each CUDA kernel of torch by its kernel for the CPU, on the same memory.

As on a GPU, a kernel refuses tensors or a generator of another device, and reports the error of an earlier call.
"""

import ctypes
import warnings
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor

CPU = torch.device("cpu")
WITHOUT_KERNEL = {
    *("empty", "empty_strided", "_efficientzerotensor", "resize_", "set_", "is_set_to", "record_stream"),
    *("as_strided", "view", "_reshape_alias", "unfold", "view_as_real", "view_as_complex"),
    *("_local_scalar_dense", "is_pinned", "_pin_memory", "_fused_sdp_choice"),
}
"""Operators that launch no kernel, as those that allocate or view memory. torch's own code for CUDA runs them."""
TAKE_CPU_TENSORS = {"index", "_index_put_impl_", "index_put_"}
WAITING = {"nonzero", "masked_select", "equal", "bincount", "_unique2", "unique_consecutive"}
"""Operators whose result the host reads, if only for its size."""

_aten = torch.library.Library("aten", "IMPL")
_runtime: ctypes.CDLL
_device_bit: int


def view_on_cpu(tensor: Tensor) -> Tensor:
    """Return a tensor of the CPU that has the memory of a tensor of a GPU."""
    if not tensor.numel():
        return torch.empty(tensor.shape, dtype=tensor.dtype, device=CPU)
    storage = tensor.untyped_storage()
    memory = torch._C._construct_storage_from_data_pointer(storage.data_ptr() ^ _device_bit, CPU, storage.nbytes())
    view = torch.empty(0, dtype=tensor.dtype, device=CPU)
    return view.set_(memory, tensor.storage_offset(), tensor.shape, tensor.stride())


class Launch:
    """One call of a kernel, whose arguments go to the CPU, and whose results come back."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._devices: set[torch.device] = set()
        self._originals: dict[Tensor, Tensor] = {}  # by their views on the CPU

    def convert_argument(self, value: Any) -> Any:
        if isinstance(value, Tensor) and value.is_cuda:
            self._devices.add(value.device)
            view = view_on_cpu(value)
            self._originals[view] = value
            return view
        if isinstance(value, Tensor):
            if value.dim() and self._name not in TAKE_CPU_TENSORS:
                self._devices.add(value.device)
            return value
        if isinstance(value, list | tuple):
            return [self.convert_argument(element) for element in value]
        if isinstance(value, torch.device):
            self._devices.add(value if value.index is not None else torch.device("cuda", torch.cuda.current_device()))
            return CPU
        return self._convert_generator(value) if isinstance(value, torch.Generator) else value

    def _convert_generator(self, generator: torch.Generator) -> torch.Generator:
        if generator.device.type != "cuda":
            raise RuntimeError(f"Expected a 'cuda' device type for generator but found 'cpu', in {self._name}")
        generator.set_offset(generator.get_offset() + 4)
        return torch.Generator().manual_seed(hash((generator.initial_seed(), generator.get_offset())))

    def find_device(self) -> torch.device:
        if len(self._devices) != 1:
            raise RuntimeError(f"Expected all tensors to be on the same device, but {self._name} has {self._devices}")
        return next(iter(self._devices))

    def resize_outputs(self) -> None:
        for view, original in self._originals.items():
            if view.shape != original.shape:
                view_on_cpu(original.resize_(view.shape)).copy_(view)

    def convert_result(self, value: Any) -> Any:
        if isinstance(value, list | tuple):
            return type(value)(map(self.convert_result, value))
        if not isinstance(value, Tensor):
            return value
        if value in self._originals:
            return self._originals[value]
        result = torch.empty_like(value, device=self.find_device())
        view_on_cpu(result).copy_(value)
        return result


@cache
def find_operator(name: str, overload: str) -> tuple[Any, list[int]]:
    """Return an operator of torch, and the positions at which it takes a tensor."""
    operator = getattr(getattr(torch.ops.aten, name), overload or "default")
    return operator, [index for index, formal in enumerate(operator._schema.arguments) if str(formal.type) == "Tensor"]


def compute_on_cpu(name: str, overload: str, arguments: list[Any], options: dict[str, Any]) -> Any:
    operator, positions = find_operator(name, overload)
    if name in ("_softmax", "_log_softmax") and arguments[2]:  # only CUDA widens float16 on the way
        return operator(arguments[0].float(), arguments[1], False, **options)
    if any(isinstance(arguments[index], int | float) for index in positions if index < len(arguments)):
        operator = operator.overloadpacket  # a number that torch has made a tensor reaches Python as a number
    return operator(*arguments, **options)


def run_kernel(name: str, overload: str, /, *arguments: Any, **options: Any) -> Any:
    if error := _runtime.cudaGetLastError():
        raise RuntimeError(f"CUDA error {error} of an earlier call, noticed in {name}")
    _runtime.stand_in_add_launch()
    launch = Launch(name)
    with torch._C.DisableTorchFunction(), torch._C._DisableAutocast():
        positional = launch.convert_argument(arguments)
        named = {key: launch.convert_argument(value) for key, value in options.items()}
        device = launch.find_device()
        if name in WAITING:
            torch.cuda.current_stream(device).synchronize()
        result = compute_on_cpu(name, overload, positional, named)
        launch.resize_outputs()
        return launch.convert_result(result)


def copy_(target: Tensor, source: Tensor | float, non_blocking: bool = False) -> Tensor:
    """Copy on the GPUs by the CPU's kernel. Between them and the host, torch's own code calls the runtime."""
    with torch._C.DisableTorchFunction():
        if not isinstance(source, Tensor):
            return target.fill_(source)
        if target.is_cuda and source.is_cuda:
            _runtime.stand_in_add_launch()
            view_on_cpu(target).copy_(view_on_cpu(source))
            return target
        keys = torch._C.DispatchKeySet(torch._C.DispatchKey.CPU)
        return torch.ops.aten.copy_.default.redispatch(keys, target, source, non_blocking)


def copy_each_(targets: list[Tensor], sources: list[Tensor], non_blocking: bool = False) -> None:
    """As on a GPU, it is one launch if all tensors are contiguous and on the device."""
    is_fused = all(tensor.is_cuda and tensor.is_contiguous() for tensor in (*targets, *sources))
    if is_fused:
        _runtime.stand_in_add_launch()
    for target, source in zip(targets, sources, strict=True):
        if is_fused:
            with torch._C.DisableTorchFunction():
                view_on_cpu(target).copy_(view_on_cpu(source))
        else:
            target.copy_(source, non_blocking)


def register_kernels(runtime: ctypes.CDLL) -> None:
    """Replace all CUDA kernels of this process, and turn off those that have no counterpart on the CPU."""
    global _runtime, _device_bit
    _runtime = runtime
    _device_bit = ctypes.c_size_t.in_dll(runtime, "stand_in_device_bit").value
    kernels: dict[str, Any] = {}
    for qualified_name in torch._C._dispatch_get_registrations_for_dispatch_key("CUDA"):
        name, _, overload = qualified_name.removeprefix("aten::").partition(".")
        if "::" not in name and name not in WITHOUT_KERNEL:
            kernels[qualified_name] = partial(run_kernel, name, overload)
    kernels |= {"aten::copy_": copy_, "aten::_foreach_copy_": copy_each_}
    with warnings.catch_warnings(action="ignore"):  # that kernels are overridden
        for qualified_name, kernel in kernels.items():
            _aten.m.impl(qualified_name, "CUDA", kernel, False)
    torch.backends.cudnn.enabled = False
    torch.backends.cuda.enable_flash_sdp(False)
    torch.backends.cuda.enable_mem_efficient_sdp(False)
    torch.backends.cuda.enable_cudnn_sdp(False)
