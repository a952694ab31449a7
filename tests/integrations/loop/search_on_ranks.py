"""A hyperparameter search with the garbage collector turned off. It fails if a trial leaves anything behind.

Arguments: `unwrap` or `drop`, the transport, and the methods; by default all that `wrap` takes.
"""

import gc
import os
import sys
import threading
import warnings
from pathlib import Path
from time import monotonic, sleep
from typing import Any
from weakref import ref

import psutil
import torch
from numba.core import event
from torch import Tensor, nn

import decentral
from decentral.config.registry import METHODS
from decentral.runtime.transport.messaging import small_vectors
from tests.integrations.loop.registry_script import REFUSALS, choose_settings

WIDTH = 96
PATIENCE_S = 30
MOST_WRAPS = 3
"""A model survives a search for garbage if a thread happens to be reading its progress."""


def list_sockets() -> list[Any]:
    return [each for each in psutil.net_connections() if each.pid == os.getpid()]


def list_files() -> list[str]:
    """Name the open files, except calls at the port of torch's default group, which any program here can make."""
    sockets = {str(each.fd): each for each in list_sockets()}
    calls = {number for number, each in sockets.items() if each.laddr in ports_of_torch}
    numbers = set(os.listdir("/proc/self/fd")) - calls
    return [str(sockets.get(number) or os.path.realpath(f"/proc/self/fd/{number}")) for number in numbers]


def list_resources() -> dict[str, list[str]]:
    """Name the open files, the mappings of shared memory and the threads."""
    maps = [line for line in Path("/proc/self/maps").read_text().splitlines() if "memfd:decentral" in line]
    return {"files": list_files(), "maps": maps, "threads": [thread.name for thread in threading.enumerate()]}


def list_resources_of_job() -> dict[str, list[str]]:
    """Name what is held once the job has opened all that it keeps, such as its port and the pairs of gloo."""
    decentral.unwrap(train("dsgd")[0])
    torch.distributed.barrier()
    return list_resources()


def list_large_tensors(but: nn.Module | None = None) -> list[tuple[int, ...]]:
    """Return the shapes of all tensors above a quarter of the model, except for a model's weights and gradients."""
    own = [tensor for parameter in ([] if but is None else but.parameters()) for tensor in (parameter, parameter.grad)]
    addresses = {tensor.untyped_storage().data_ptr() for tensor in own if tensor is not None}
    tensors = [each for each in gc.get_objects() if type(each) in (Tensor, nn.Parameter)]
    large = [tensor for tensor in tensors if tensor.untyped_storage().nbytes() > WIDTH**2]
    return [tuple(tensor.shape) for tensor in large if tensor.untyped_storage().data_ptr() not in addresses]


def check_freed(at_first: dict[str, list[str]], method: str, but: nn.Module | None = None) -> None:
    """Fail if more is held than at first, or any large tensor except a model's. A thread may take a moment to end."""
    deadline = monotonic() + PATIENCE_S
    while list_large_tensors(but) or any(len(held) > len(at_first[kind]) for kind, held in list_resources().items()):
        assert monotonic() < deadline, (method, list_large_tensors(but), at_first, list_resources())
        sleep(0.01)


def train(method: str, in_plain_loop: bool = False, **options: Any) -> tuple[nn.Module, Any]:
    settings = choose_settings(method)
    model = nn.Linear(WIDTH, WIDTH)
    arguments = {"algorithm": settings["algorithm"], "topology": settings["topology"]}
    if options:
        arguments["algorithm"] = {"name": method, **options}
    model, optimizer = decentral.wrap(model, torch.optim.SGD(model.parameters(), 0.01), **arguments)

    def compute_loss() -> Tensor:
        optimizer.zero_grad()
        loss: Tensor = model(torch.randn(2, WIDTH)).square().mean()
        loss.backward()  # type: ignore[no-untyped-call]
        return loss

    for _ in range(3) if in_plain_loop else optimizer.steps(settings["rounds"]):
        optimizer.step(compute_loss)
    return model, optimizer


def search_with_unwrap(methods: list[str]) -> None:
    at_first = list_resources_of_job()
    for method in methods:
        with event.install_recorder("numba:compile") as compilations:
            model, optimizer = train(method)
        if compilations.buffer:  # numba's compiler leaves cycles of garbage, which hold the frames of its callers
            gc.collect()
        decentral.unwrap(model)
        check_freed(at_first, method, but=model)
        reference = ref(model)
        del model, optimizer
        check_freed(at_first, method)
        assert reference() is None, method


def search_without_unwrap(methods: list[str]) -> None:
    """Each `wrap` frees the dropped models once there are two, and leaves alone the model that is still in use.

    Resources are counted while that model is not wrapped: its exchanges in the background may add a slot at any time.
    """
    at_first = list_resources_of_job()
    kept, optimizer = train("streaming", max_slowdown=1)  # so that exchanges keep the mean, whatever the ranks' speeds
    for method in methods:
        references = [ref(train(method, in_plain_loop)[0]) for in_plain_loop in (False, method == "streaming")]
        for _ in range(MOST_WRAPS):
            decentral.unwrap(train("dsgd")[0])
            alive_count = torch.tensor(sum(reference() is not None for reference in references))
            torch.distributed.all_reduce(alive_count)
            if not alive_count:
                break
        assert [reference() for reference in references] == [None, None], method
    with torch.no_grad():
        kept.weight.fill_(decentral.rank())
    for _ in optimizer.steps(3):
        kept(torch.zeros(WIDTH)).sum().backward()
        optimizer.step()
    decentral.unwrap(kept)
    assert abs(kept.weight.mean() - (decentral.size() - 1) / 2) < 0.2, kept.weight.mean()
    check_freed(at_first, " ".join(methods), but=kept)


if __name__ == "__main__":
    ending, transport, *names = sys.argv[1:]
    warnings.simplefilter("ignore")
    small_vectors.SMALL_BYTES = 0  # so that the weights move in shared memory, as those of real models do
    decentral.init(transport, timeout_s=120)
    ports_of_torch = {each.laddr for each in list_sockets() if each.status == psutil.CONN_LISTEN}
    torch.optim.SGD([torch.zeros(1)]).step()  # the first optimizer imports modules, whose frames stay alive
    gc.collect()
    gc.freeze()  # so that the searches for tensors are short
    gc.disable()
    search = search_with_unwrap if ending == "unwrap" else search_without_unwrap
    search(names or [name for name in METHODS if name not in REFUSALS])
