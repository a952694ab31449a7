"""No port of a job serves a process without its secret, even if the user has given the job none."""

import os
import pwd
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from torch.distributed import HashStore

from decentral.config import Transport
from decentral.errors import ConfigError, MissingEnvironmentError
from decentral.runtime.launch.driver_building import build_driver
from decentral.runtime.launch.launchers.detection import LaunchedRank
from decentral.runtime.launch.rendezvous.admission import enter_store, prepare_store
from decentral.runtime.launch.rendezvous.endpoint_rendezvous import meet_endpoints
from decentral.runtime.launch.rendezvous.shared_secret import share_secret
from decentral.runtime.launch.supervision.status_service import ask_status
from decentral.runtime.launch.world import World
from decentral.runtime.transport import secret
from decentral.runtime.transport.secret import find_secret
from tests.support.combinations import for_each_row

pytestmark = pytest.mark.timeout(60)
ALONE = LaunchedRank("environment variables", 0, 1, "127.0.0.1", one_machine=True, port=0)
MISSING = "found no DECENTRAL_SECRET, .* make one with `openssl rand -hex 32`"


@pytest.fixture(autouse=True)
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The path of the secret of a user who has set none, and has a new home folder."""
    monkeypatch.delenv("DECENTRAL_SECRET", raising=False)
    monkeypatch.setenv("HOME", str(tmp_path / "ada"))
    monkeypatch.setattr(secret, "gettempdir", lambda: str(tmp_path))
    return tmp_path / "ada/.local/state/decentral/secret"


def test_on_one_machine_a_job_answers_only_its_user(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(meet_endpoints(ALONE, Transport(survive=True))) as job:
        assert ask_status(job.address)["nodes"] == []
        monkeypatch.setenv("HOME", str(tmp_path / "bob"))
        for stops in (False, True):
            with pytest.raises(ConfigError, match="rejected: it has no secret, but the job has one"):
                ask_status(job.address, stops=stops)


def test_on_one_machine_only_the_user_enters_the_store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = HashStore()
    prepare_store(store, one_machine=True).set("key", "value")
    assert enter_store(store, "node 1", 30, is_public=True, one_machine=True).get("key") == b"value"
    monkeypatch.setenv("HOME", str(tmp_path / "bob"))
    with pytest.raises(ConfigError, match="node 1 was rejected: it has no secret"):
        enter_store(store, "node 1", 30, is_public=True, one_machine=True)


def test_ranks_that_start_at_once_make_one_private_secret(file: Path) -> None:
    with ThreadPoolExecutor(8) as pool:
        (made,) = {*pool.map(lambda _: find_secret(), range(8))}
    assert (len(made), file.read_bytes(), [*file.parent.iterdir()]) == (64, made, [file])
    assert (file.stat().st_mode & 0o777, file.parent.stat().st_mode & 0o777) == (0o600, 0o700)


@pytest.mark.parametrize("flaw", ["readable", "empty", "link", "no folder", "of another user"])
def test_a_file_that_is_not_private_is_not_used(flaw: str, file: Path, tmp_path: Path) -> None:
    exposed = find_secret()
    if flaw == "readable":
        file.chmod(0o640)
    elif flaw == "empty":
        file.write_text("")
    elif flaw == "link":
        file.symlink_to(file.rename(tmp_path / "elsewhere"))
    elif flaw == "no folder":
        file.parent.rename(tmp_path / "elsewhere")
        file.parent.touch()
    elif os.geteuid() == 0:
        os.chown(file, pwd.getpwnam("nobody").pw_uid, -1)
    else:
        pytest.skip("only root can give a file away")
    second_file = tmp_path / f"decentral-{os.geteuid()}.secret"
    assert exposed != find_secret() == second_file.read_bytes()
    second_file.chmod(0o666)
    with pytest.raises(MissingEnvironmentError, match=r"cannot keep a secret .*; set DECENTRAL_SECRET"):
        find_secret()


@for_each_row(
    ("has_launcher_store", "transport"),
    [(False, Transport()), (True, Transport(survive=True)), (True, Transport(name="tcp"))],
)
def test_between_hosts_a_job_that_opens_a_port_is_refused(
    has_launcher_store: bool, transport: Transport, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TORCHELASTIC_USE_AGENT_STORE", str(has_launcher_store))
    with pytest.raises(ConfigError, match=MISSING):
        World.join(replace(ALONE, one_machine=False), transport, 1, 0)


def test_between_hosts_a_supervisor_and_an_asynchronous_method_are_refused() -> None:
    with pytest.raises(ConfigError, match=MISSING):
        meet_endpoints(replace(ALONE, one_machine=False), Transport(survive=True))
    with pytest.raises(ConfigError, match=MISSING):
        build_driver(replace(World.single_rank(Transport()), one_machine=False), None, 0, 0, runs_free=True)


@pytest.mark.parametrize("survive", [False, True])
def test_a_short_secret_is_refused(survive: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DECENTRAL_SECRET", "x" * 15)
    with pytest.raises(ConfigError, match="DECENTRAL_SECRET has fewer than 16 characters"):
        World.join(ALONE, Transport(survive=survive), 1, 0)
    monkeypatch.setenv("DECENTRAL_SECRET", "x" * 16)
    World.join(ALONE, Transport(survive=survive), 1, 0).close()


def test_ranks_of_torchrun_share_a_new_secret_that_its_store_does_not_show() -> None:
    stores = HashStore(), HashStore()
    with ThreadPoolExecutor(3) as pool:
        (first,), (second,) = ({*pool.map(share_secret, [store] * 3, range(3), [3] * 3)} for store in stores)
    assert (len(first), first != second) == (64, True)
    assert not any(first in stores[0].get(f"secret/for/{rank}") for rank in (1, 2))
