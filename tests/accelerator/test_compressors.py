"""Every compressor of the registry stays on the GPU, and gives the bits of the CPU."""

import pytest
import torch

from decentral.compression import MalformedMessageError
from decentral.compression.deferred_checks import check_counts
from decentral.errors import DivergedError
from tests.accelerator.stand_in import records
from tests.compression.entries import DTYPES, ENTRIES, KEY, SIZE, drawn_exactly, list_results, made, same_bits

pytestmark = [pytest.mark.stand_in, pytest.mark.parametrize("name", ENTRIES)]


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_it_neither_waits_nor_copies_to_the_host_and_has_the_bits_of_the_cpu(name: str, dtype: torch.dtype) -> None:
    compressor = made(name, SIZE, dtype)
    x, h = drawn_exactly(SIZE, dtype), drawn_exactly(SIZE, dtype, seed=1)
    on_gpu = x.cuda(), h.cuda()
    list_results(compressor, *on_gpu)  # the first use tries Triton
    check_counts()
    waits, copied = records.count_waits(), records.count_bytes_to_host()
    found = list_results(compressor, *on_gpu)
    assert records.count_waits() == waits
    assert records.count_bytes_to_host() - copied <= 256  # a few counts for each of 8 messages
    check_counts()
    message, *_, decoded, _, _ = found
    assert same_bits(decoded.cpu(), compressor.unpack(message.cpu(), SIZE, KEY))
    expected = list_results(compressor, x, h)
    if dtype == torch.float32:
        assert all(same_bits(one.cpu(), other) for one, other in zip(found, expected, strict=True))
    else:  # the last bit of a norm may differ
        torch.testing.assert_close(found[3:], expected[3:], rtol=1e-12, atol=1e-12, check_device=False)


def test_it_reports_divergence_and_malformed_messages_later(name: str) -> None:
    compressor = made(name, SIZE)
    x = drawn_exactly(SIZE).index_fill_(0, torch.tensor([3, 4500]), torch.nan).cuda()
    message = compressor.allocate_message("cuda")
    records.stall(True)  # no count arrives
    try:
        compressor.encode(x, message, KEY)
    finally:
        records.stall(False)
    with pytest.raises(DivergedError, match=f"node 3 diverged in round 17: 2 of the {SIZE} elements"):
        check_counts()
    message.fill_(0xFF)
    try:
        compressor.decode(message.cpu(), x.cpu(), KEY)
    except MalformedMessageError as error:
        refusal = str(error)
    else:
        return  # these bytes are a message of it
    records.stall(True)
    try:
        compressor.decode(message, x, KEY)
    finally:
        records.stall(False)
    with pytest.raises(MalformedMessageError) as raised:
        check_counts()
    assert str(raised.value) == refusal
