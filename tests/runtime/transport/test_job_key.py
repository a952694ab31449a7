"""A guess of the secret costs scrypt, anew for each job. Neither the store nor the links show plain HMACs of it."""

import hashlib
import hmac
import os
import runpy

import pytest
from torch.distributed import HashStore

from decentral.runtime.launch.rendezvous.admission import enter_store, prepare_store
from decentral.runtime.transport import authentication, job_key
from decentral.runtime.transport.media.gloo import create_gloo_device, create_gloo_group
from decentral.runtime.transport.tcp import listener
from tests.algorithms.contract.ranks import on_ranks
from tests.runtime.transport.tcp.endpoints import open_job
from tests.support.job_secrets import SECRET

SALTS = [os.urandom(job_key.SALT_BYTES) for _ in range(2)]


@pytest.fixture(autouse=True)
def _secret(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DECENTRAL_SECRET", SECRET)
    monkeypatch.setattr(job_key, "_salt", SALTS[0])


@pytest.fixture(scope="module")
def keys() -> list[bytes]:
    """The key of each salt, at the cost that the manual gives."""
    return [hashlib.scrypt(SECRET.encode(), salt=salt, n=16_384, r=8, p=1, dklen=32) for salt in SALTS]


@pytest.fixture
def used_keys(monkeypatch: pytest.MonkeyPatch) -> set[bytes]:
    """The keys of all HMACs so far."""
    used = set[bytes]()
    digest = hmac.digest
    monkeypatch.setattr(hmac, "digest", lambda key, *rest: used.add(key) or digest(key, *rest))
    return used


def test_each_process_draws_its_salt() -> None:
    assert len({runpy.run_path(job_key.__file__)["get_salt"]() for _ in range(2)}) == 2


def test_a_store_is_signed_with_the_salt_of_its_first_rank(keys: list[bytes], used_keys: set[bytes]) -> None:
    store = HashStore()
    part = prepare_store(store)
    job_key.adopt_salt(SALTS[1])
    enter_store(store, "node 1", 30).set("key", "value")
    assert part.get("key") == b"value"
    assert used_keys & {SECRET.encode(), *keys} == {keys[0]}
    assert job_key.get_salt() == SALTS[0]


def test_the_ends_of_a_link_prove_the_secret_with_their_own_salts(
    keys: list[bytes], used_keys: set[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(authentication, "get_salt", [*SALTS].pop)
    on_ranks(2, lambda world: world.build_connector(0).connect([1 - world.rank]).close(), wire="shared-memory")
    assert used_keys == {*keys}


def test_a_group_proves_the_secret_with_the_key(keys: list[bytes], used_keys: set[bytes]) -> None:
    store = HashStore()
    group = create_gloo_group(store, 0, 1, create_gloo_device(None, one_machine=True), 30)
    authentication.authenticate_group(group, store)
    assert used_keys == {keys[0]}


def test_two_jobs_with_one_secret_have_different_certificates(monkeypatch: pytest.MonkeyPatch) -> None:
    certificates = set()
    for salt in SALTS:
        monkeypatch.setattr(listener, "get_salt", lambda salt=salt: salt)
        with open_job(0) as (_, newcomer):
            tls = newcomer.endpoint.sessions[0].writer.get_extra_info("ssl_object")
            certificates.add(tls.getpeercert(binary_form=True))
        assert job_key.get_salt() == salt
    assert len(certificates) == 2
