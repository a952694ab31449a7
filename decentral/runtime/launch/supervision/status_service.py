"""Lets `decentral status` ask any endpoint of a job for the job's status.

The asking process needs the job's secret, but does not join the job. Both sides run in the thread of the event loop.
"""

import asyncio
from contextlib import closing

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.errors import ConfigError
from decentral.runtime.health.reporter import REPORT_EVERY_S
from decentral.runtime.health.status import Status, StatusBoard
from decentral.runtime.transport.authentication import SECRET_VARIABLE
from decentral.runtime.transport.tcp.addresses import LOOPBACK, Address, Place
from decentral.runtime.transport.tcp.endpoint import Endpoint, WrongSecretError, describe_failure
from decentral.runtime.transport.tcp.event_loop import get_loop, run_in_loop
from decentral.runtime.transport.tcp.session import Session

ANSWER_S = 5.0
"""Seconds that `ask_status` waits for the answer, once it is connected."""


def serve_status(endpoint: Endpoint, store: Store) -> None:
    """Make an endpoint follow the nodes' reports in its store and answer requests for the status, until it closes."""
    board = StatusBoard(store)

    async def follow() -> None:
        while not endpoint.is_closed:
            board.refresh()
            await asyncio.sleep(REPORT_EVERY_S / 2)

    endpoint.handlers["status?"] = lambda session: session.send("status", board.describe())
    get_loop().call_soon_threadsafe(lambda: endpoint.tasks.start(follow()))


def ask_status(address: Address) -> Status:
    """Return the status of the job that has an endpoint at `address`.

    Raises:
        ConfigError: the job has another secret.
        ConnectionError: no job answers there; the message names the address and says why.
    """
    with closing(Endpoint(Place(LOOPBACK))) as endpoint:
        endpoint.start()
        try:
            return run_in_loop(_ask(endpoint, address))
        except WrongSecretError as error:
            raise ConfigError(f"this process is refused: it has {error}; set the job's {SECRET_VARIABLE}") from error
        except OSError as error:
            raise ConnectionError(f"{address} ({describe_failure(error)})") from error


async def _ask(endpoint: Endpoint, address: Address) -> Status:
    answer: asyncio.Future[Status] = asyncio.get_running_loop().create_future()

    def take_answer(_: Session, status: Status) -> None:
        answer.set_result(status)

    # This endpoint has no replica, so it ignores the versions of the store that the other end offers.
    endpoint.handlers.update(status=take_answer, versions=lambda *_: None)
    session = await endpoint.dial_session(address)
    session.send("status?")
    async with asyncio.timeout(ANSWER_S):
        return await answer
