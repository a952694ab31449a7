"""Links whose ends do not share a secret are refused before anything else is sent over them."""

from contextlib import closing
from threading import local

import pytest

from decentral.errors import ConfigError, DecentralError
from decentral.runtime.launch.world import World
from decentral.runtime.transport import connect
from decentral.runtime.transport.media.shared_memory import LocalListener
from tests.algorithms.contract.problems import graph
from tests.algorithms.contract.ranks import on_ranks

pytestmark = pytest.mark.timeout(60)


@pytest.mark.parametrize("wire", ["shared-memory", "gloo"])
@pytest.mark.parametrize("stranger", [None, 2])
def test_only_who_knows_the_secret_is_linked(wire: str, stranger: int | None, monkeypatch: pytest.MonkeyPatch) -> None:
    known = local()
    monkeypatch.setattr(connect, "read_secret", lambda: known.secret)

    def link(world: World) -> str:
        known.secret = b"other" if world.rank == stranger else b"common"
        try:
            links = world.build_connector(0).connect(graph("ring-8").neighbors(world.rank))
        except DecentralError as error:
            return f"{type(error).__name__} {error}"
        links.close()
        return "linked"

    outcomes = on_ranks(8, link, wire=wire)
    if stranger is None:
        assert outcomes == ["linked"] * 8
        return
    assert "node 1 does not know the secret of node 2; set the same DECENTRAL_SECRET" in outcomes[2]
    assert outcomes[1].startswith(ConfigError.__name__)
    assert "node 2 does not know the secret of node 1" in outcomes[1]


def test_callers_without_the_secret_do_not_prolong_the_wait() -> None:
    with closing(LocalListener()) as listener:
        without_secret = f"{listener.address.partition(':')[0]}:{bytes(16).hex()}"
        with LocalListener.connect(without_secret, 1), LocalListener.connect(listener.address, 2):
            with pytest.raises(TimeoutError):
                listener.accept(600.0, is_over=lambda: True)
            caller, connection = listener.accept(600.0)
            connection.close()
    assert caller == 2
