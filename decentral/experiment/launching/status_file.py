"""The file in which a job without `survive` publishes its status, from a background thread of node 0."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Event, Thread

from decentral.experiment.results.run_folder import write_json
from decentral.runtime.coordination.reporter import CLOSING_S, REPORT_EVERY_S
from decentral.runtime.launch.world import World
from decentral.runtime.transport.store.errors import StoreError

STATUS_FILE = "status.json"
"""File in the run folder that holds the status while a job without `survive` runs."""


@contextmanager
def publish_status(world: World, folder: Path) -> Iterator[None]:
    """Update the status file in `folder` during the context; does nothing except on node 0 without `survive`."""
    if world.rank != 0 or world.transport.survive:
        yield
        return
    is_over = Event()

    def write() -> None:
        board = world.open_status_board()
        with suppress(StoreError):  # the store is gone, which the training itself reports
            while not is_over.wait(REPORT_EVERY_S):
                board.refresh()
                with suppress(OSError):  # a full disk may have room again later; the training reports it too
                    write_json(folder / STATUS_FILE, board.describe())

    thread = Thread(target=write, name="decentral status", daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join(CLOSING_S)
        (folder / STATUS_FILE).unlink(missing_ok=True)
