"""Names the attempt of a job whose launcher keeps its store when it restarts the ranks, as torchrun does.

The launcher's own count of restarts cannot be the name, since each host counts only its own failures. So rank 0 draws
a name. Each other rank posts a random word, and rank 0 answers under that word: the answer cannot be an earlier one.
"""

from secrets import token_hex
from time import monotonic, sleep
from typing import NamedTuple

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.runtime.coordination.waits import choose_pause
from decentral.runtime.launch.rendezvous.admission import explain_absence
from decentral.runtime.transport.store.operations import read_values, select_part
from decentral.runtime.transport.store.timed_store import wait_for_keys

_QUESTIONS = "attempts/questions"


class Attempt(NamedTuple):
    """The part of the store that belongs to one attempt; `follows_another` is known only at rank 0."""

    store: Store
    follows_another: bool = False


def enter_attempt(store: Store, rank: int, size: int, timeout_s: float) -> Attempt:
    """Return this attempt's part of the job's store. All ranks call this together.

    Raises:
        LostNeighborError: a rank did not come in time.
    """
    if rank == 0:
        name = token_hex(8)
        follows_another = store.add("attempts/count", 1) > 1
        _answer_all(store, name, size, timeout_s)
        return Attempt(select_part(store, f"attempt/{name}"), follows_another)
    word = token_hex(8)
    store.append(_QUESTIONS, f"{word} ")  # type: ignore[attr-defined]
    if not wait_for_keys(store, [f"attempts/answer/{word}"], timeout_s):
        raise explain_absence(f"node {rank}", "node 0")
    name = store.get(f"attempts/answer/{word}").decode()
    store.append(f"attempts/present/{name}", f"{rank} ")  # type: ignore[attr-defined]
    return Attempt(select_part(store, f"attempt/{name}"))


def _answer_all(store: Store, name: str, size: int, timeout_s: float) -> None:
    """Answer each question with the attempt's name, until all other ranks have confirmed it."""
    began = monotonic()
    answered: set[str] = set()
    while True:
        questions, present = read_values(store, [_QUESTIONS, f"attempts/present/{name}"])
        absent = set(range(1, size)).difference(map(int, (present or "").split()))
        if not absent:
            return
        if monotonic() > began + timeout_s:
            raise explain_absence("node 0", f"node {min(absent)}")
        for word in set((questions or "").split()) - answered:
            store.set(f"attempts/answer/{word}", name)
            answered.add(word)
        sleep(choose_pause(monotonic() - began))
