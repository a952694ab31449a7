"""Jobs of ranks for the tests of `tree_hook`, and a model whose gradients a test prescribes."""

import gc
import logging
import os
import subprocess
import sys
import traceback
import warnings
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any, TypeVar

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

import decentral
from tests.support import mpirun
from tests.support.ports import find_port

ROOT = Path(__file__).parents[2]
RANKS = 4
PATIENCE_S = 240
WIDTHS = (1, 2, 4, 8, 16, 32)
LARGEST_ERRORS = {0.3: 1.3, 1: 2.5, 2: 1.2, 4: 0.3, 8: 0.03, 16: 0.01, 32: 1e-6}
"""By bits, of one step on four ranks, relative to the norm of a mean of independent gradients."""

ALL_ROWS_VARIABLE = "DECENTRAL_TESTS_ALL_ROWS"
_WEIGHTS = torch.Generator().manual_seed(0)

Row = TypeVar("Row")
Case = Callable[[], None]
Shapes = Sequence[Sequence[int]]


def build_environment() -> dict[str, str]:
    """Return the variables of a process that can import the tests."""
    path = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(ROOT)]))
    return mpirun.environment() | {"PYTHONPATH": path, "TORCH_CPP_LOG_LEVEL": "ERROR"}


@contextmanager
def start_ranks(folder: Path, module: str, *words: str) -> Iterator[list["subprocess.Popen[bytes]"]]:
    """Run a module beside this one as ranks that no launcher ends, each with its stderr in the file `log-RANK`."""
    command = [sys.executable, "-m", f"tests.integrations.{module}", *words]
    environment = build_environment() | {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": find_port()}
    environment |= {"WORLD_SIZE": str(RANKS), "LOCAL_WORLD_SIZE": str(RANKS)}
    with ExitStack() as stack:
        ranks = []
        for rank in range(RANKS):
            log = stack.enter_context((folder / f"log-{rank}").open("w"))
            variables = environment | {"RANK": str(rank), "LOCAL_RANK": str(rank)}
            ranks.append(subprocess.Popen(command, cwd=folder, env=variables, stderr=log))
            stack.callback(ranks[-1].wait)
            stack.callback(ranks[-1].kill)
        yield ranks


def read_logs(folder: Path) -> list[str]:
    return [(folder / f"log-{rank}").read_text() for rank in range(RANKS)]


def run_job(folder: Path, module: str, *words: str) -> tuple[list[int], list[str]]:
    """Return the exit code and the stderr of each rank."""
    with start_ranks(folder, module, *words) as ranks:
        codes = [rank.wait(PATIENCE_S) for rank in ranks]
    return codes, read_logs(folder)


def assert_clean_job(folder: Path, module: str, *words: str) -> None:
    codes, logs = run_job(folder, module, *words)
    assert not any(logs), "\n".join(logs)
    assert codes == [0] * RANKS


def select_rows(rows: Iterable[Row], quick: int = 1) -> list[Row]:
    """Return all rows of a loop in the long test, and only the first ones in the quick test."""
    return [*rows][: None if ALL_ROWS_VARIABLE in os.environ else quick]


def list_cases(namespace: dict[str, Any]) -> dict[str, Case]:
    return {name: case for name, case in namespace.items() if name.startswith("check_")}


def run_cases(cases: dict[str, Case]) -> None:
    """Run the cases that the command line names, by default all, and write their failures to stderr.

    Each case has a process group of its own, so that a failure leaves no message behind for the next case.
    """
    warnings.simplefilter("error")
    logging.disable(logging.WARNING)  # torch.compile logs what it ignores
    gc.freeze()
    rank = int(os.environ["RANK"])
    for name in sys.argv[1:] or cases:
        store = dist.FileStore(f"store-{name}", RANKS)
        store.set(str(rank), "")
        store.wait([*map(str, range(RANKS))], timedelta(seconds=PATIENCE_S))
        dist.init_process_group("gloo", store=store, rank=rank, world_size=RANKS, timeout=timedelta(seconds=60))
        try:
            cases[name]()
            if dist.is_initialized():
                dist.barrier()
        except BaseException:  # noqa: BLE001  the failure of `pytest.raises` is no Exception
            sys.stderr.write(f"{name} failed: {traceback.format_exc()}")
        gc.collect()  # first: torch can deadlock if a DDP has the last reference to its group, even without a hook
        gc.freeze()  # or later collections, and each state's search for its DDP, would visit all that was imported
        if dist.is_initialized():
            dist.destroy_process_group()
    if "triton" in sys.modules:  # at the exit, it would report its frozen objects as leaks
        gc.unfreeze()


class Prescribed(nn.Module):
    """Its parameters get the gradients that `forward` is given."""

    def __init__(self, like: Sequence[Tensor]) -> None:
        super().__init__()
        self.weights = nn.ParameterList(torch.zeros_like(tensor) for tensor in like)

    def forward(self, gradients: Sequence[Tensor]) -> Tensor:
        pairs = zip(self.weights, gradients, strict=True)
        return sum((weight * gradient.conj()).real.sum() for weight, gradient in pairs)


def add_hook(module: nn.Module, state: Any, **options: Any) -> DistributedDataParallel:
    """Return the module in DDP, with the hook unless the state is None."""
    model = DistributedDataParallel(module, **options)
    if state is not None:
        model.register_comm_hook(state, decentral.tree_hook)
    return model


def build_average(like: Sequence[Tensor], state: Any, **options: Any) -> Callable[[Sequence[Tensor]], list[Tensor]]:
    """Return a function that takes this rank's gradients through one backward pass, and returns what DDP leaves."""
    # The weights are zeros at all ranks. In torch 2.8, gloo could not broadcast complex ones.
    model = add_hook(Prescribed(like), state, init_sync=False, **options)

    def average(gradients: Sequence[Tensor]) -> list[Tensor]:
        model.zero_grad()
        model(gradients).backward()
        for parameter in model.parameters():  # in place of a step, without which the errors of factors are dropped
            parameter.data.normal_(generator=_WEIGHTS)
        return [parameter.grad.clone() for parameter in model.parameters()]

    return average


def draw(shapes: Shapes, step: int = 0, dtype: torch.dtype = torch.float32) -> list[Tensor]:
    """Return normal gradients, which differ between ranks and between steps."""
    generator = torch.Generator().manual_seed(1000 * step + dist.get_rank())
    return [torch.randn(shape, generator=generator, dtype=dtype) for shape in shapes]


def flatten(tensors: Sequence[Tensor]) -> Tensor:
    """Return all elements as one vector of float64."""
    dense = [tensor.detach().to_dense() for tensor in tensors]
    real = [torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor for tensor in dense]
    return torch.cat([tensor.double().flatten() for tensor in real])


def list_errors(state: Any) -> list[Tensor]:
    """Return the errors that a state saves, in the order of the parameters."""
    saved = state.state_dict()["errors"]
    _, errors = saved[f"rank_{dist.get_rank()}"] if saved else (None, {})
    return [errors[number] for number in sorted(errors)]


def gather(tensors: Sequence[Tensor], group: Any = None) -> Tensor:
    """Return the elements of all ranks: (ranks, d)."""
    own = flatten(tensors)
    rows = [torch.empty_like(own) for _ in range(dist.get_world_size(group))]
    dist.all_gather(rows, own, group)
    return torch.stack(rows)


def measure_error(found: Tensor, expected: Tensor) -> float:
    return float((found - expected).norm() / expected.norm())


def assert_same_on_ranks(tensors: Sequence[Tensor], group: Any = None) -> None:
    rows = gather(tensors, group).view(torch.int64)
    assert (rows == rows[0]).all(), "ranks have different bits"


def assert_mean(found: Sequence[Tensor], given: Sequence[Tensor], limit: float, group: Any = None) -> float:
    """Assert that all ranks have the same bits, within a relative error of the exact mean; return that error."""
    assert_same_on_ranks(found, group)
    exact = gather(given, group).mean(0)
    error = measure_error(flatten(found), exact)
    assert error <= limit, f"found the error {error:.3g}; required: at most {limit:.3g}"
    assert flatten(found) @ exact > 0, "the result does not point toward the mean"
    return error


def assert_averages(state: Any, shapes: Shapes = ((60, 70), (300,)), group: Any = None) -> list[Tensor]:
    """Assert that a state averages two steps as well as its bits allow; return the last result."""
    average = build_average(draw(shapes), state, process_group=group)
    for step in range(2):
        given = draw(shapes, step)
        found = average(given)
        assert_mean(found, given, LARGEST_ERRORS[state.bits], group)
    return found


@contextmanager
def note(*words: object) -> Iterator[None]:
    """Name the row of a loop in a failure within the context."""
    try:
        yield
    except BaseException as error:
        error.add_note(f"with {words!r:.300}")
        raise
