"""The functions of torch.distributed still communicate through the methods that the patch replaces."""

import sys
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch.distributed import new_group

from decentral.patches.distributed_calls import name_running_call, replace_function, replace_operations

ONE = torch.ones(1)
CALLS = {
    "all_reduce": (ONE,),
    "all_gather": ([ONE], ONE),
    "all_gather_object": ([None], "text"),
    "all_to_all_single": (ONE, ONE),
    "barrier": (),
    "broadcast": (ONE, 0),
    "gather": (ONE, [ONE]),
    "reduce": (ONE, 0),
    "reduce_scatter": (ONE, [ONE]),
    "scatter": (ONE, [ONE]),
    "isend": (ONE, 0),
    "recv": (ONE,),
}


class InterceptedError(Exception):
    pass


@pytest.mark.usefixtures("_default_group")
def test_each_call_is_intercepted_and_named_until_the_methods_are_restored() -> None:
    def intercept(*_: Any, **__: Any) -> None:
        raise InterceptedError(name_running_call("unknown"))

    restore = replace_operations(lambda _name, _method: intercept)
    try:
        for name, arguments in CALLS.items():
            with pytest.raises(InterceptedError, match=f"^{name}$"):
                getattr(dist, name)(*arguments)
    finally:
        restore()
    dist.barrier()


def test_a_function_is_replaced_wherever_it_was_imported(monkeypatch: pytest.MonkeyPatch) -> None:
    def replacement() -> None: ...

    monkeypatch.setitem(sys.modules, "blocked_import", None)
    original = dist.new_group
    replace_function("new_group", original, replacement)
    try:
        assert new_group is dist.new_group is dist.distributed_c10d.new_group is replacement
    finally:
        replace_function("new_group", replacement, original)
    assert new_group is original
