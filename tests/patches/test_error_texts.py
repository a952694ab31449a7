"""Real errors of torch and Python still have the texts by which they are recognized."""

import asyncio
import socket
from datetime import timedelta

import pytest
import torch
from torch.distributed import DistError, HashStore, TCPStore
from torch.nn.parallel import DistributedDataParallel

from decentral.patches.error_texts import (
    ConnectionFailure,
    find_connection_failure,
    is_about_unused_parameters,
    is_broken_pipe,
    is_missing_event_loop,
    is_port_in_use,
    is_random_draw_in_vmap,
)
from decentral.patches.gloo_groups import INSTANT, receive_nothing
from tests.patches.gloo_pair import connect_pair

LOOPBACK = "127.0.0.1"
PATIENCE = timedelta(seconds=20)


def test_a_timeout_of_gloo_and_the_closed_connection_at_the_other_end() -> None:
    first, second = connect_pair()
    waiting = receive_nothing(second, 0)
    with pytest.raises(RuntimeError) as timeout:
        receive_nothing(first, 1).wait(INSTANT)
    with pytest.raises(RuntimeError) as closed:
        waiting.wait(PATIENCE)
    assert find_connection_failure(timeout.value) is ConnectionFailure.TIMEOUT
    assert find_connection_failure(closed.value) is ConnectionFailure.CLOSED


def test_a_timeout_of_a_store() -> None:
    with pytest.raises(DistError) as timeout:
        HashStore().wait(["missing"], INSTANT)
    assert find_connection_failure(timeout.value) is ConnectionFailure.TIMEOUT


def test_a_store_whose_host_has_ended() -> None:
    host = TCPStore(LOOPBACK, 0, is_master=True, timeout=PATIENCE)
    client = TCPStore(LOOPBACK, host.port, timeout=PATIENCE)
    del host
    errors = []
    for _ in range(5):  # the first calls fail while they read
        with pytest.raises(DistError) as failure:
            client.add("key", 1)
        errors.append(failure.value)
    assert is_broken_pipe(errors[-1])


def test_a_store_whose_port_is_taken() -> None:
    with socket.create_server((LOOPBACK, 0)) as server, pytest.raises(RuntimeError) as failure:
        TCPStore(LOOPBACK, server.getsockname()[1], is_master=True, timeout=PATIENCE)
    assert is_port_in_use(failure.value)


@pytest.mark.usefixtures("_default_group")
def test_a_parameter_that_ddp_gets_no_gradient_for() -> None:
    model = torch.nn.Linear(1, 1)
    model.unused = torch.nn.Parameter(torch.ones(1))
    ddp = DistributedDataParallel(model)
    ddp(torch.ones(1)).backward()
    with pytest.raises(RuntimeError) as failure:
        ddp(torch.ones(1))
    assert is_about_unused_parameters(failure.value)
    assert find_connection_failure(failure.value) is None


def test_asyncio_without_its_event_loop() -> None:
    with pytest.raises(RuntimeError) as failure:
        asyncio.sleep(1).send(None)
    assert is_missing_event_loop(failure.value)


def test_dropout_under_vmap() -> None:
    with pytest.raises(RuntimeError) as failure:
        torch.func.vmap(torch.nn.Dropout())(torch.ones(2, 3))
    assert is_random_draw_in_vmap(failure.value)
