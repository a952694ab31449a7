"""Lets `decentral status` and `decentral stop` ask any endpoint of a job.

The asking process needs the job's secret, but does not join the job. Both sides run in the thread of the event loop.
"""

import asyncio
from contextlib import closing

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.errors import ConfigError
from decentral.runtime.coordination.ending import Ending
from decentral.runtime.health.status import Status, StatusBoard
from decentral.runtime.transport.secret import SECRET_VARIABLE
from decentral.runtime.transport.tcp.addresses import LOOPBACK, Address, Place
from decentral.runtime.transport.tcp.endpoint import Endpoint
from decentral.runtime.transport.tcp.event_loop import run_in_loop
from decentral.runtime.transport.tcp.listener import WrongSecretError, describe_failure
from decentral.runtime.transport.tcp.session import Session

ANSWER_S = 5.0
"""Seconds that `ask_status` waits for the answer, once it is connected."""


def serve_status(endpoint: Endpoint, store: Store, board: StatusBoard) -> None:
    """Make an endpoint answer requests for the status on a board, and requests to stop the job."""

    def stop(session: Session) -> None:
        session.send("status", board.describe(), _stop_job(Ending(store), board))

    endpoint.handlers["status?"] = lambda session: session.send("status", board.describe())
    endpoint.handlers["stop"] = stop


def _stop_job(ending: Ending, board: StatusBoard) -> str:
    """Ask the job to stop, or return why it cannot do that with its model."""
    rules = ending.read_rules()
    reports = board.list_training()
    if rules.timeout_s is None:
        return "has not started training"
    if rules.is_script and not rules.survives:
        return "runs without `survive`"
    if rules.is_script and reports and all(report.steps and not report.position.loops for report in reports):
        return "counts its own steps instead of using a loop of `optimizer.steps`"
    ending.request_stop()
    return ""


def ask_status(address: Address, *, stops: bool = False) -> Status:
    """Return the status of the job that has an endpoint at `address`; with `stops`, also ask the job to stop.

    Raises:
        ConfigError: the job has another secret, or cannot stop with its model.
        ConnectionError: no job answers there; the message names the address and says why.
    """
    with closing(Endpoint(Place(LOOPBACK))) as endpoint:
        endpoint.start()
        try:
            return run_in_loop(_ask(endpoint, address, "stop" if stops else "status?"))
        except WrongSecretError as error:
            raise ConfigError(f"this process was rejected: it has {error}; set the job's {SECRET_VARIABLE}") from error
        except OSError as error:
            raise ConnectionError(f"{address} ({describe_failure(error)})") from error


async def _ask(endpoint: Endpoint, address: Address, request: str) -> Status:
    answer: asyncio.Future[Status] = asyncio.get_running_loop().create_future()

    def take_answer(_: Session, status: Status, refusal: str = "") -> None:
        if refusal:
            line = (
                f"the job at {address} {refusal}, so it cannot stop and save its model; terminate it with Ctrl-C on "
                "its hosts"
            )
            answer.set_exception(ConfigError(line))
        else:
            answer.set_result(status)

    # This endpoint has no replica, so it ignores the versions of the store that the other end offers.
    endpoint.handlers.update(status=take_answer, versions=lambda *_: None)
    session = await endpoint.dial_session(address)
    session.send(request)
    async with asyncio.timeout(ANSWER_S):
        return await answer
