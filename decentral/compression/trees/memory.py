"""What a node of the tree all-reduce keeps from step to step."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, fields, replace
from itertools import accumulate

import torch
from torch import Tensor

from decentral.compression.trees.block_codes import has_error_feedback
from decentral.compression.trees.matrix import Matrix
from decentral.errors import ConfigError


def list_kept_sizes(matrix: Matrix, rank: int) -> list[int]:
    """Return the lengths of what a node keeps of a matrix: its error, and with factors of a rank what follows that.

    That is the right factor, the gradients' level, and the weights' checksum.
    """
    return [matrix.size, rank * matrix.oriented.columns, 1, 1] if rank else [matrix.size]


def find_largest_kept_rank(matrix: Matrix) -> int:
    """Return the largest rank at which a node keeps at most 5 bytes for each element of a matrix."""
    return _find_kept_rank(matrix, 5 * matrix.size // 4)


def _find_kept_rank(matrix: Matrix, length: int) -> int:
    return (length - sum(list_kept_sizes(matrix, 1))) // max(matrix.oriented.columns, 1) + 1


def _create_flags() -> Tensor:
    return torch.full((2,), -1, dtype=torch.int32, device="cpu")


def _create_lead() -> Tensor:
    return torch.zeros(1, dtype=torch.int32, device="cpu")


class StepCount:
    """The number of a step, which the step's buckets share.

    Attributes:
        step: as this node has counted it.
        earlier: `(1,)` int32, the number of earlier steps, as far as this node knows it from the others too.
    """

    def __init__(self, step: int, lead: Tensor) -> None:
        self.step = step
        self.earlier = lead + (step - 1)
        self._leads = [lead]  # until one bucket has written it; lanes may ask at the same time

    def adopt(self, earlier: Tensor) -> None:
        """Let later steps count on from the number on which the nodes have agreed."""
        with suppress(IndexError):
            torch.sub(earlier, self.step - 1, out=self._leads.pop())


@dataclass(slots=True)
class TreeMemory:
    """The count that seeds the signs, and below 4 bits the error feedback.

    Attributes:
        step: averages of the whole gradient that have begun.
        errors: by the number of a parameter, flat and in float32. Below 1 bit, what else a node keeps of a matrix
            follows its error; see `factors.py`.
        nonfinite: as in `Operands`.
        lead: `(1,)` int32, by which the count that all nodes share is ahead of `step`. It is 0 unless they have loaded
            different states, and it is on the device, so that the host need not wait for it.
        chosen_bits: what `bits="auto"` has chosen; None before that, and with fixed bits.
    """

    step: int = 0
    errors: dict[int, Tensor] = field(default_factory=dict)
    nonfinite: Tensor = field(default_factory=_create_flags)
    lead: Tensor = field(default_factory=_create_lead)
    chosen_bits: float | None = None

    def use_bits(self, bits: float, *, is_chosen: bool) -> None:
        """Note the bits of the next step. A choice without error feedback drops the errors, which would grow stale."""
        self.chosen_bits = bits if is_chosen else None
        if is_chosen and not has_error_feedback(bits):
            self.errors.clear()

    def begin_step(self, device: torch.device) -> StepCount:
        """Count an average of the whole gradient, which is computed on a device."""
        self.step += 1
        self.nonfinite = self.nonfinite.to(device, non_blocking=device.type != "cpu")
        self.lead = self.lead.to(device, non_blocking=device.type != "cpu")
        return StepCount(self.step, self.lead)

    def join_errors(
        self, numbers: Sequence[int], matrices: Sequence[Matrix], device: torch.device, rank: int = 0
    ) -> Tensor:
        """Return the errors of some parameters as one vector on a device, of which `errors` has views from now on.

        They are copied only if they lie elsewhere: at first, after DDP has rebuilt its buckets, and after a load.

        Args:
            rank: of the factors, if the matrices are sent as such. An error that was kept for other bits loses its own.

        Raises:
            ConfigError: a loaded error has another size than its parameter.
        """
        sizes = [sum(list_kept_sizes(matrix, rank)) for matrix in matrices]
        parts = [self.errors[number] for number in numbers if number in self.errors]
        if len(parts) == len(numbers) and _fill_one_storage(parts, sizes, device):
            return parts[0].as_strided((sum(sizes),), (1,), 0)  # an empty part may have any offset
        self._offload({part.untyped_storage().data_ptr() for part in parts if not part.is_cpu})
        del parts
        joined = torch.zeros(sum(sizes), dtype=torch.float32, device=device)
        for number, matrix, view in zip(numbers, matrices, joined.split_with_sizes(sizes), strict=True):
            if (kept := self.errors.get(number)) is not None:
                _check_size(kept, matrix)
                common = len(view) if len(kept) == len(view) else matrix.size
                view[:common] = kept[:common]
            self.errors[number] = view
        return joined

    def _offload(self, storages: set[int]) -> None:
        """Move the errors in some storages to CPU memory, so that a GPU does not hold them beside their new places."""
        for number, error in self.errors.items() if storages else ():
            if error.untyped_storage().data_ptr() in storages:
                self.errors[number] = error.cpu()

    def clone(self, spare: "TreeMemory") -> "TreeMemory":
        """Return a copy that shares no tensor with this memory. It reuses those of an earlier copy where they fit."""
        errors = {}
        for number, error in self.errors.items():
            old = spare.errors.get(number)
            errors[number] = old.copy_(error) if old is not None and old.shape == error.shape else error.clone()
        return replace(self, errors=errors, nonfinite=self.nonfinite.clone(), lead=self.lead.clone())

    def restore(self, earlier: "TreeMemory") -> None:
        """Take over all that a `clone` holds."""
        for each in fields(self):
            setattr(self, each.name, getattr(earlier, each.name))

    def copy_errors(self) -> dict[int, Tensor]:
        """Return copies of the errors that the next step will use, in CPU memory; zeros after a non-finite step."""
        errors = {number: error.to("cpu", copy=True) for number, error in self.errors.items()}
        if self.step in self.nonfinite.tolist():
            for error in errors.values():
                error.zero_()
        return errors


def _check_size(error: Tensor, matrix: Matrix) -> None:
    rank = _find_kept_rank(matrix, len(error))
    if len(error) != matrix.size and not (0 < rank <= min(matrix) and len(error) == sum(list_kept_sizes(matrix, rank))):
        raise ConfigError(
            f"found a saved error of {len(error)} elements for a parameter of {matrix.size}; load the state with the "
            "model and the ranks_per_node that saved it"
        )


def _fill_one_storage(parts: Sequence[Tensor], sizes: Sequence[int], device: torch.device) -> bool:
    """Return whether vectors of some sizes follow each other in a storage on the device, which holds nothing else."""
    storage = parts[0].untyped_storage()
    addresses = accumulate((4 * size for size in sizes), initial=storage.data_ptr())
    places = zip(parts, sizes, addresses, strict=False)
    are_in_place = all(len(part) == size and (not size or part.data_ptr() == address) for part, size, address in places)
    return are_in_place and storage.nbytes() == 4 * sum(sizes) and parts[0].device == device
