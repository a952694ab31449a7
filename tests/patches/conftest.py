from collections.abc import Iterator

import pytest
import torch.distributed as dist

from decentral.runtime.transport.media.gloo import INTERFACE_VARIABLE, loopback_interface


@pytest.fixture
def _default_group(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """torch's default process group, of this process alone."""
    monkeypatch.setenv(INTERFACE_VARIABLE, loopback_interface())
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()
