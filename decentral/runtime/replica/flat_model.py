"""Presents the trained parameters of a user's module as one flat vector, in the module's order.

Methods work on a single vector `x` of `d` numbers, while the script works on its module. `FlatModel` keeps the two
equal. Usually the parameters are views of the vector; parameters of 16 bits and the shards of FSDP have memory of their
own, and are copied.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import reduce

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from decentral.errors import ConfigError
from decentral.interface.alignment import allocate_vector
from decentral.interface.optimizer_state import match_state_strides, match_strides
from decentral.interface.peer import Block
from decentral.runtime.parameter_views import ParameterViews
from decentral.runtime.replica.local_tensors import LocalTensors
from decentral.runtime.replica.rounded_parameters import ParameterHolder, RoundedParameters, use_float32
from decentral.runtime.replica.sharded_model import ShardCopies
from decentral.runtime.shards import get_shard, is_sharded, reshard, wrap_shard
from decentral.runtime.transport.groups.node_ranks import NodeRanks


class FlatModel:
    """The trained parameters of a module, moved into one vector; the module and its parameter names do not change.

    Args:
        module: the user's module.
        optimizer: the user's optimizer. Frozen parameters, and those not in the optimizer, stay out of the vector.
        local_tensors: what stays each rank's own, and so out of the vector, although the optimizer may train it.

    Attributes:
        x: `(d,)`, the vector that holds the parameters between rounds.
        parameters: the trained parameters, in the order of the vector.
        layout: the name, shape and position in the vector of each trained parameter.
        dtype: the dtype of the parameters; if they have several, the dtype to which torch promotes them.
        is_sharded: whether FSDP divides the parameters over ranks; the vector then holds this rank's shards.
        copies: the ranks that hold the same parameters and each exchange a share of them; see `ModelShare`.

    Raises:
        ConfigError: none of the parameters is the module's, or they are on several devices.
    """

    def __init__(self, module: nn.Module, optimizer: Optimizer, local_tensors: LocalTensors | None = None) -> None:
        self.local_tensors = local_tensors or LocalTensors()
        self._local_ids = {id(parameter) for parameter in self.local_tensors.parameters}
        trained = _select_trained(module, optimizer, self._local_ids)
        self.module = module
        self._optimizer = optimizer
        self.parameters = list(trained.values())
        self._ids = {id(parameter) for parameter in self.parameters}
        self._frozen = self._list_left_out()
        blocks = []
        start = 0
        for name, parameter in trained.items():
            shard = get_shard(parameter)
            blocks.append(Block(name, tuple(shard.shape), start))
            start += shard.numel()
        self.layout = tuple(blocks)
        self.dtype = reduce(torch.promote_types, (parameter.dtype for parameter in self.parameters))
        self.is_sharded = is_sharded(self.parameters[0])
        self.x = allocate_vector(start, () if self.is_sharded else self.layout, self.dtype, self.parameters[0].device)
        self.take_parameters()
        self.copies = NodeRanks()
        self._steps_in_float32 = False
        self._views = ShardCopies(module, self.parameters, self.layout) if self.is_sharded else self._build_views()
        self.point_at(self.x)
        self._strides: list[tuple[int, ...]] = []
        self._follow_strides()
        self._owned_parameters = [
            (owner, name, parameter)
            for owner in module.modules()
            for name, parameter in owner.named_parameters(recurse=False)
            if id(parameter) in self._ids
        ]
        self._children = _list_children(module)

    def _list_left_out(self) -> list[nn.Parameter]:
        """Return the optimizer's parameters that are neither in the vector nor local."""
        return [
            parameter
            for group in self._optimizer.param_groups
            for parameter in group["params"]
            if id(parameter) not in self._ids and id(parameter) not in self._local_ids
        ]

    def _build_views(self) -> ParameterHolder:
        """Return a new holder, which gives the parameters the values of a vector once its `point_at` is called."""
        if any(parameter.dtype != self.dtype for parameter in self.parameters):
            return RoundedParameters.of_several_dtypes(self.parameters, self.layout, self.dtype)
        return ParameterViews(self.parameters, self.layout, separate=True)

    @property
    def is_rounded(self) -> bool:
        """Whether some parameters have a narrower dtype than `x`, and so hold rounded values."""
        return any(parameter.dtype != self.x.dtype for parameter in self.parameters)

    def widen(self, nodes: int) -> None:
        """Make `x` a float32 vector if the parameters have 16 bits; `nodes` is the number of nodes in the job.

        Call this method before an algorithm is bound to `x`. `rounded_parameters.py` explains why 16 bits are too few.
        """
        if self.dtype.itemsize < torch.float32.itemsize:
            self.x = self.x.float()
            self._views = RoundedParameters([(self._views, self.layout)])
            self._steps_in_float32 = nodes > 1 and not self.is_sharded  # FSDP owns the memory of its shards
            self.point_at(self.x)

    @property
    def held_vector(self) -> Tensor:
        """The vector `(d,)` that the parameters hold now: `x`, or the point at which a method wants a gradient."""
        assert self._views.vector is not None
        return self._views.vector

    @property
    def owners(self) -> list[nn.Module]:
        """The whole module, and every submodule that directly holds a trained parameter."""
        return list(dict.fromkeys([self.module, *(owner for owner, _, _ in self._owned_parameters)]))

    def name_shared_buffers(self) -> dict[str, Tensor]:
        """Return the module's buffers by name, except those that stay each rank's own."""
        return {name: buffer for name, buffer in self.module.named_buffers() if name not in self.local_tensors.names}

    def count_trained(self, parameters: Iterable[Tensor]) -> int:
        """Return how many of these parameters are in the vector."""
        return sum(id(parameter) in self._ids for parameter in parameters)

    def point_at(self, vector: Tensor) -> None:
        """Make the parameters hold the values of `vector: (d,)`. Call it again once the vector has changed."""
        self._views.point_at(vector)

    def point_together_at(self, vector: Tensor) -> None:
        """Make the parameters hold `vector: (d,)`. All ranks of the node call this method together.

        It differs from `point_at` only in `ModelShare`, where the ranks exchange their shares.
        """
        self.point_at(vector)

    @torch.no_grad()
    def write_weights(self, weights: Tensor) -> None:
        """Copy `weights: (d,)` to `x`, and make the parameters hold `x`."""
        self.point_at(self.x.copy_(weights))

    def read_parameters(self) -> None:
        """Copy changes of the parameters to the vector; needed where the parameters have memory of their own."""
        self._views.read()

    def load_unrounded(self, saved: Tensor | None) -> None:
        """Restore the saved wide vector `(d,)` behind rounded parameters; do nothing if no parameter is rounded.

        `saved` is None if the saved vector held nothing beyond the rounded values.
        """
        if isinstance(self._views, RoundedParameters):
            self._views.load(saved)

    def read_step(self) -> None:
        """Bring the vector up to date after a step of the optimizer."""
        self.adopt_moved()  # by the optimizer itself, or by a forward pass in its closure
        if isinstance(self._views, RoundedParameters):
            self._views.read_step()
        else:
            self._views.read()

    @contextmanager
    def use_vector(self, vector: Tensor) -> Iterator[None]:
        """Make the parameters hold the values of `vector: (d,)` within the context.

        The parameters get other memory within the context, so a `state_dict()` taken there keeps its values afterwards.
        That does not hold for sharded parameters, whose memory FSDP owns.
        """
        views = self._views
        before = self._views.vector
        assert before is not None
        memories = [] if self.is_sharded else [parameter.data for parameter in self.parameters]
        with torch.inference_mode(False):
            if memories:
                self._views = self._build_views()
                vector = vector.to(self.dtype)
            self.point_at(vector)
        try:
            yield
        finally:
            self._views = views
            for parameter, memory in zip(self.parameters, memories, strict=False):
                parameter.data = memory
            self.point_at(before)

    @torch.no_grad()
    def take_parameters(self) -> None:
        """Copy the parameters' values to `x`. Within `use_vector`, that keeps the values for afterwards."""
        for parameter, block in zip(self.parameters, self.layout, strict=True):
            block.of(self.x).copy_(get_shard(parameter))

    def iterate_gradients(self) -> Iterator[Tensor]:
        """Yield each parameter's gradient as a vector, with zeros for a missing one."""
        for parameter in self.parameters:
            gradient = get_shard(torch.zeros_like(parameter) if parameter.grad is None else parameter.grad)
            yield (gradient.to_dense() if gradient.is_sparse else gradient).reshape(-1)

    def iterate_block_gradients(self) -> Iterator[Tensor]:
        """Yield the gradient of each block of the vector. It differs from `iterate_gradients` only in `ModelShare`."""
        return self.iterate_gradients()

    @torch.no_grad()
    def write_gradient(self, out: Tensor) -> None:
        """Write the parameters' gradients to `out: (d,)`."""
        torch.cat([*self.iterate_block_gradients()], out=out)

    def step_with(self, gradient: Tensor, may_lack: Sequence[bool], update: Callable[[], None]) -> None:
        """Step the optimizer with `gradient: (d,)` in place of the parameters' gradients, and update the vector.

        Args:
            may_lack: for each parameter, whether it may lack a gradient. If so, and its block of `gradient` is all
                zeros, its `grad` is None during the step, so that the optimizer skips it.
            update: steps the optimizer.
        """
        original_gradients = [parameter.grad for parameter in self.parameters]
        blocks = [block.of(self.x) for block in self.layout] if self._steps_in_float32 else []
        try:
            with use_float32(self._optimizer, self.parameters, blocks) if blocks else nullcontext():
                for parameter, block, is_optional in zip(self.parameters, self.layout, may_lack, strict=True):
                    grad = match_strides(block.of(gradient).to(parameter.dtype), get_shard(parameter))
                    parameter.grad = None if is_optional and not grad.any() else wrap_shard(grad, parameter)
                update()
        finally:
            for parameter, original_gradient in zip(self.parameters, original_gradients, strict=True):
                parameter.grad = original_gradient
        if not blocks:
            self.read_step()

    @property
    def has_thawed_parameter(self) -> bool:
        """Whether the script has unfrozen a parameter of the optimizer that was frozen at the time of `wrap`."""
        return any(parameter.requires_grad for parameter in self._frozen)

    def check_unchanged(self) -> None:
        """Raise ConfigError if the script has changed the model since `wrap` in a way that the vector cannot follow.

        Such changes are a parameter that was added, unfrozen, replaced, converted or moved to another device. The
        vector does follow parameters that only got other memory or other strides.
        """
        if self.is_sharded:
            reshard(self.module)
        for parameter in self._list_left_out():
            if parameter.requires_grad:
                raise ConfigError(
                    f"{self._find_name(parameter)} was added to the optimizer or unfrozen after decentral.wrap; call "
                    "decentral.unwrap(model) before the change, and wrap again afterwards"
                )
        for owner, name, parameter in self._owned_parameters:
            if owner._parameters.get(name) is not parameter:
                raise ConfigError(
                    f"parameter {self._find_name(parameter)} was replaced after decentral.wrap; "
                    "wrap the complete model, and load into it without assign=True"
                )
        self._check_layers()
        self.adopt_moved()
        self._follow_strides()

    def adopt_moved(self) -> None:
        """Take back parameters that have got other memory, as by `flatten_parameters()` of an LSTM under cuDNN.

        Raises:
            ConfigError: a parameter has another dtype, device or shape.
        """
        if (moved := self._views.adopt_moved()) is not None:
            raise ConfigError(
                f"parameter {moved} has changed its dtype, device or shape since decentral.wrap, as by model.to() or "
                ".half(); convert and move the model before you create the optimizer and wrap it"
            )

    def _follow_strides(self) -> None:
        """Give the optimizer's state the parameters' strides, if these have changed, as by `to(memory_format=...)`."""
        strides = [parameter.stride() for parameter in self.parameters]
        if strides != self._strides:
            self._strides = strides
            match_state_strides(self._optimizer)

    def _check_layers(self) -> None:
        """Raise ConfigError if a layer was replaced, unless the new one holds the same parameters."""
        if all(parent._modules.get(name) is child for parent, name, child in self._children):
            return
        present = {id(parameter) for parameter in self.module.parameters()}
        for parameter, block in zip(self.parameters, self.layout, strict=True):
            if id(parameter) not in present:
                raise ConfigError(
                    f"parameter {block.name} was removed from the model with its layer after decentral.wrap; wrap the "
                    "complete model, and create the optimizer from its parameters"
                )
        self._children = _list_children(self.module)

    def _find_name(self, parameter: nn.Parameter) -> str:
        """Return a parameter's name for an error message, or its shape if it has no name."""
        names = {id(other): name for name, other in self.module.named_parameters()}
        for block, other in zip(self.layout, self.parameters, strict=True):
            names.setdefault(id(other), block.name)
        return names.get(id(parameter), f"a parameter of shape {tuple(parameter.shape)}")


def _list_children(module: nn.Module) -> list[tuple[nn.Module, str, nn.Module | None]]:
    """Return `(parent, name, child)` for every submodule, by which a replaced layer is noticed."""
    return [(parent, name, child) for parent in module.modules() for name, child in parent._modules.items()]


def _select_trained(module: nn.Module, optimizer: Optimizer, local_ids: set[int]) -> dict[str, nn.Parameter]:
    """Return by name the trained parameters that are not local; raise ConfigError if they cannot form a vector."""
    named = dict(module.named_parameters())
    optimized = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]} - local_ids
    if local_ids and not optimized:
        raise ConfigError(
            f"all {len(local_ids)} parameters of the optimizer are outside the model or ignored by DDP, so ranks would "
            "average nothing; create the optimizer from the parameters of the wrapped model, or do not wrap it"
        )
    for name, parameter in named.items():
        if is_lazy(parameter):
            raise ConfigError(f"parameter {name} has no shape yet; run the model once before decentral.wrap")
    trained = {name: p for name, p in named.items() if p.requires_grad and id(p) in optimized}
    if not trained:
        raise ConfigError("the optimizer holds no parameter with requires_grad; there is nothing to train")
    _check_dtype_and_device(trained)
    return trained


def _check_dtype_and_device(trained: dict[str, nn.Parameter]) -> None:
    """Raise ConfigError unless the parameters are floating-point, on one real device, and under FSDP of one dtype."""
    dtypes = Counter(str(parameter.dtype).removeprefix("torch.") for parameter in trained.values())
    first = next(iter(trained.values()))
    if len(dtypes) > 1 and is_sharded(first):
        found = ", ".join(f"{dtype} ({count})" for dtype, count in dtypes.items())
        raise ConfigError(f"found trained parameters of dtypes {found} under FSDP; convert the model to one dtype")
    for name, parameter in trained.items():
        if not parameter.is_floating_point():
            raise ConfigError(f"parameter {name} is {parameter.dtype}; a real floating-point dtype is required")
    devices = Counter(str(parameter.device) for parameter in trained.values())
    if len(devices) > 1:
        found = ", ".join(f"{device} ({count})" for device, count in devices.items())
        raise ConfigError(f"found trained parameters on {found}; one device is required: move the whole model to it")
    if first.is_meta:
        raise ConfigError(
            "found parameters on the meta device, which stores no data; materialize the model with "
            'model.to_empty(device="cpu") and initialize it before decentral.wrap'
        )
