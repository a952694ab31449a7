"""Cuts a bucket that is larger than DDP's limit into runs of parameters, which travel like buckets of their own.

Until DDP has seen the order of the gradients, its one bucket is the whole model. Its messages and copies would all
exist at once, so a job could run out of memory only when it resumes with its optimizer's state. Runs change no bit.
"""

from collections.abc import Sequence

from torch import Tensor
from torch.futures import Future

DEFAULT_BUCKET_BYTES = 25 * 2**20


def cut_into_runs(sizes: Sequence[int], limit: float) -> list[slice]:
    """Divide the indices of some sizes as DDP does: a run ends with the size by which it reaches the limit."""
    runs = []
    first = total = 0
    for stop, size in enumerate(sizes, 1):
        total += size
        if total >= limit or stop == len(sizes):
            runs.append(slice(first, stop))
            first = stop
            total = 0
    return runs


def join_futures(futures: Sequence[Future[Tensor]], result: Tensor) -> Future[Tensor]:
    """Return a future that has `result` once all of some futures are done, on a GPU without a wait of the host."""

    def wait_for_all(_: Future[Tensor]) -> Tensor:
        for future in futures:
            future.wait()
        return result

    # The future of `collect_all` has no device, and so no stream would wait for it.
    return futures[-1].then(wait_for_all)
