"""One rank's part in the averages of buckets of gradients along spanning trees."""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from math import inf

import torch
from torch import Tensor
from torch.distributed import GradBucket  # type: ignore[attr-defined]
from torch.futures import Future

from decentral.compression.trees.bit_choice import BitSetting
from decentral.compression.trees.block_codes import has_error_feedback, is_factorized, is_rotated
from decentral.compression.trees.bucket_average import Accumulated, BucketAverage
from decentral.compression.trees.masks import Masks, Weights
from decentral.compression.trees.matrix import Matrix, flatten_as_in_bucket
from decentral.compression.trees.memory import StepCount, TreeMemory
from decentral.compression.trees.plan import BucketPlan, prepare_averages
from decentral.errors import ConfigError
from decentral.patches.ddp_internals import count_gradient_hooks
from decentral.primitives.hops import mark_if_nonfinite_
from decentral.primitives.warm_up import choose_loop_dtype
from decentral.runtime.shards import get_shard
from decentral.runtime.transport.gpu.devices import is_capturing_graph
from decentral.runtime.trees.accumulation import Accumulation
from decentral.runtime.trees.hosts import cut_rows, cut_shard, surround_with_node
from decentral.runtime.trees.lanes import Lanes, RunStages
from decentral.runtime.trees.meter import GainMeter
from decentral.runtime.trees.place import TreeRank
from decentral.runtime.trees.runs import DEFAULT_BUCKET_BYTES, cut_into_runs, join_futures
from decentral.runtime.trees.sparse import average_sparse_
from decentral.runtime.trees.step_times import Bucket
from decentral.topology.trees.hops import Stage


def refuse_graph_capture() -> None:
    """Raise ConfigError while a CUDA graph is captured. Its replays would run no Python, and so count no step."""
    if is_capturing_graph():
        raise ConfigError(
            "found the tree all-reduce in the capture of a CUDA graph, whose replays would repeat one step's rounding; "
            "capture only the module, by torch.cuda.make_graphed_callables before it is wrapped"
        )


class TreeAverage:
    """Averages buckets of gradients over all ranks, which give it the same buckets in the same order.

    Args:
        lanes: reach the neighbors of `place`.
        parameters: get the first numbers, by which errors are kept. Others are numbered as they first appear.

    Attributes:
        accumulation: keeps the means to which a script adds further gradients.
        includes_means: whether the buckets contain those. Under HSDP, a bucket is added to them after its average.
        masks: the parameters whose zeros are kept.
        bucket_bytes: from which on a bucket is full, the same on all ranks. One that goes on is cut into runs.
        meter: times the steps, and has their bits.
    """

    def __init__(self, place: TreeRank, bits: BitSetting, lanes: Lanes, parameters: Iterable[Tensor] = ()) -> None:
        self.lanes = lanes
        self.place = place
        self.meter = GainMeter(place, bits, lanes)
        self._terms = place.nodes * len(place.node_ranks)
        self._numbers = {parameter: number for number, parameter in enumerate(parameters)}
        self._plans: dict[tuple[Matrix, ...], BucketPlan] = {}
        self._has_collective = lanes.has_collectives and place.packing.has_all_stars
        self._last_index = inf
        self._last_steps: dict[int, int] = {}  # in which each parameter was averaged, by its number
        self._count: StepCount | None = None  # of the latest step
        self.accumulation = Accumulation()
        self.includes_means = True
        self.masks = Masks()
        self.bucket_bytes: float = DEFAULT_BUCKET_BYTES
        if self._terms > 1:
            dtypes = {parameter.dtype for parameter in self._numbers}
            for dtype in {torch.float32} if len(place.node_ranks) > 1 else dtypes:  # a node's ranks sum in float32
                prepare_averages(self._bits, torch.empty(0, dtype=dtype, device=lanes.device))

    @property
    def _bits(self) -> float:
        return self.meter.bits

    def number_parameters(self, parameters: Iterable[Tensor]) -> list[int]:
        """Return the numbers by which the errors of some parameters are kept; new parameters get the next ones."""
        return [self._numbers.setdefault(parameter, len(self._numbers)) for parameter in parameters]

    def begins_step(self, index: int) -> bool:
        """Return whether the bucket of an index would begin a step: it does unless that is above the one before."""
        return index <= self._last_index

    def average_bucket(self, bucket: GradBucket, memory: TreeMemory) -> Future[Tensor]:
        """Begin to average a bucket of DDP; return the future that a communication hook returns."""
        parameters = bucket.parameters()
        matrices = tuple(map(Matrix.of_parameter, parameters))
        gradient = bucket.buffer()
        if gradient.is_sparse or not gradient.is_complex():
            return self.average(gradient, bucket.index(), parameters, matrices, memory)
        # torch 2.8 has complex buckets, where newer versions have pairs of real numbers.
        pairs = torch.view_as_real(gradient).flatten()
        averaged = self.average(pairs, bucket.index(), parameters, matrices, memory)
        return averaged.then(lambda done: torch.view_as_complex(done.value().view(-1, 2)))

    def average(
        self,
        gradient: Tensor,
        index: int,
        parameters: Sequence[Tensor],
        matrices: tuple[Matrix, ...],
        memory: TreeMemory,
    ) -> Future[Tensor]:
        """Begin to replace `gradient: (d,)` by the mean of all ranks; return a future of it.

        Args:
            index: of the bucket in its step. See `begins_step`.
            parameters, matrices: whose gradients follow each other in the bucket, and the shapes of these.
            memory: this rank's; it is changed in the caller's thread, and its tensors until the future is done.
        """
        refuse_graph_capture()
        if self._count is None or self.begins_step(index):
            if self.meter.begin_step(memory):
                self._plans.clear()
            self._count = memory.begin_step(self.lanes.device)
        self._last_index = index
        if self._terms == 1:
            return self.lanes.submit(lambda _: None, gradient)
        if gradient.is_sparse:
            check_mean = partial(self._check_mean, memory.nonfinite, memory.step)
            return self.meter.times.submit(partial(self._run_sparse, gradient, check_mean), gradient, Bucket((), 0))
        sizes = [matrix.size for matrix in matrices]
        runs = cut_into_runs(sizes, self.bucket_bytes / gradient.itemsize)
        if len(runs) == 1:
            return self._average_run(gradient, parameters, matrices, memory, self._count)
        parts = gradient.split_with_sizes([sum(sizes[run]) for run in runs])
        futures = [
            self._average_run(part, parameters[run], matrices[run], memory, self._count)
            for part, run in zip(parts, runs, strict=True)
        ]
        return join_futures(futures, gradient)

    def _average_run(
        self,
        gradient: Tensor,
        parameters: Sequence[Tensor],
        matrices: tuple[Matrix, ...],
        memory: TreeMemory,
        count: StepCount,
    ) -> Future[Tensor]:
        """Hand a dense bucket to a lane, or one run of its parameters."""
        device = self.lanes.device
        check_mean = partial(self._check_mean, memory.nonfinite, memory.step)
        node_ranks = self.place.node_ranks
        shard = cut_shard(matrices, node_ranks.index(self.place.rank), len(node_ranks))
        prepare = self._prepare_shard(parameters, matrices, shard, memory, count)
        on_device = gradient.to(device)  # in this thread, whose stream has written the gradient

        def run_bucket(run: RunStages) -> None:
            values = on_device.to(choose_loop_dtype(gradient.dtype)) if device.type == "cpu" else on_device
            before: list[Stage[Tensor]] = []
            after: list[Stage[Tensor]] = []
            own = values
            if len(node_ranks) > 1:
                group_size = self._terms if self._has_collective else None
                before, own, after = surround_with_node(values, matrices, self.place.rank, node_ranks, group_size)
            average = prepare(own)
            run([*before, *self._address_stages(average.list_stages())])
            run([*self._address_stages(average.list_mask_stages()), *after])
            if len(node_ranks) > 1:
                check_mean(values)
            if values is not gradient:
                gradient.copy_(values)

        return self.meter.times.submit(run_bucket, gradient, Bucket(shard, gradient.itemsize))

    def _prepare_shard(
        self,
        parameters: Sequence[Tensor],
        matrices: tuple[Matrix, ...],
        shard: tuple[Matrix, ...],
        memory: TreeMemory,
        count: StepCount,
    ) -> Callable[[Tensor], BucketAverage]:
        """Return a function by which a lane begins the average of this rank's shard of a bucket."""
        node_ranks = self.place.node_ranks
        numbers = self.number_parameters(parameters)
        if has_error_feedback(self._bits):
            self._forget_missed_overflows(numbers, memory)
        weights: list[Weights] = []
        means: list[Tensor | None] = []
        if is_rotated(self._bits):
            if self.includes_means or is_factorized(self._bits):  # factors ask whether the last pass has been kept
                means = self.accumulation.pop_means(parameters)
            for number, parameter, matrix in zip(numbers, parameters, matrices, strict=True):
                read = partial(self._cut_own, parameter, parameter, matrix)
                weights.append(Weights(number, count_gradient_hooks(parameter), parameter.is_cpu, read))
        begin = self._find_plan(shard).prepare(numbers, weights, memory, count, self.masks)

        def prepare(own: Tensor) -> BucketAverage:
            accumulated = None
            if any(mean is not None for mean in means):
                copies = len(node_ranks) if self.includes_means else 0
                accumulated = Accumulated(self._join_means(means, parameters, matrices, own), copies)
            return begin(own, accumulated)

        return prepare

    def _forget_missed_overflows(self, numbers: Sequence[int], memory: TreeMemory) -> None:
        """Drop the errors of parameters that have missed the step after an overflow, in which the codec drops them.

        FSDP leaves out what a step has not used, and models that share a state take turns.
        """
        for number in numbers:
            last_step = self._last_steps.get(number, memory.step)
            if last_step < memory.step - 1 and number in memory.errors:
                errors = memory.errors[number]
                errors.masked_fill_((memory.nonfinite.max() >= last_step).to(errors.device), 0.0)
            self._last_steps[number] = memory.step

    def _join_means(
        self, means: Sequence[Tensor | None], parameters: Sequence[Tensor], matrices: Sequence[Matrix], like: Tensor
    ) -> Tensor:
        """Return this rank's shard of the means as one vector, with zeros for the parameters that have none."""
        parts = []
        for mean, parameter, matrix in zip(means, parameters, matrices, strict=True):
            whole = torch.zeros_like(get_shard(parameter)) if mean is None else mean
            if whole.is_cuda and like.is_cuda:
                whole.record_stream(torch.cuda.current_stream(whole.device))  # it is freed before the lane has read it
            parts.append(self._cut_own(whole, parameter, matrix).to(like))
        return torch.cat(parts)

    def _cut_own(self, tensor: Tensor, parameter: Tensor, matrix: Matrix) -> Tensor:
        """Return the elements of this rank's shard, of a tensor that has a parameter's shape."""
        values = flatten_as_in_bucket(get_shard(tensor), get_shard(parameter))
        node_ranks = self.place.node_ranks
        if len(node_ranks) == 1:
            return values
        return cut_rows(values, matrix, node_ranks.index(self.place.rank), len(node_ranks))

    def _run_sparse(self, gradient: Tensor, check_mean: Callable[[Tensor], None], run: RunStages) -> None:
        average_sparse_(gradient, *self.place.find_relatives(), self._terms, self.lanes.device, run)
        check_mean(gradient.coalesce().values())

    def _check_mean(self, nonfinite: Tensor, step: int, mean: Tensor) -> None:
        """Look for non-finite values where the codec sees none: in other ranks' shards, and in sparse gradients."""
        if has_error_feedback(self._bits):
            mark_if_nonfinite_(nonfinite, step, mean.to(nonfinite.device))

    def _find_plan(self, matrices: tuple[Matrix, ...]) -> BucketPlan:
        if matrices not in self._plans:
            place = self.place
            self._plans[matrices] = BucketPlan(
                matrices,
                place.packing,
                place.node,
                self._bits,
                self._terms,
                self.lanes.device,
                has_collective=self._has_collective,
                shares_collective=place.ranks_per_node > 1,
            )
        return self._plans[matrices]

    def _address_stages(self, stages: list[Stage[Tensor]]) -> list[Stage[Tensor]]:
        """Return stages with ranks in place of nodes."""
        if self.place.ranks_per_node == 1:
            return stages
        return [*map(self.place.address, stages)]
