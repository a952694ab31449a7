"""Tells whether, and why, `torch.distributed.checkpoint` is the caller of an optimizer's `step` or `state_dict`.

`get_state_dict` and `set_state_dict` step a new optimizer only to create its state, which must not begin a round. And
their options decide whether a state can hold further keys. torch tells an optimizer and its hooks neither, so this
module reads both from the frames of the running functions. Nor does `load` tell an object, when it asks for its state,
which keys the checkpoint has.

Needed by: tests/integrations/loop/state/test_distributed_checkpoint.py
Upstream: https://github.com/pytorch/pytorch/issues/164929, on the step that `get_state_dict` takes. For passing the
options and the stored keys to `state_dict`, no report is known.
"""

import sys
from collections.abc import Collection
from types import FrameType

from decentral.patches.foreign_changes import warn_of_change

_PACKAGE = "torch.distributed.checkpoint"
_STATE_DICT_MODULE = f"{_PACKAGE}.state_dict"
_CREATES_STATE = "_init_optim_state"
_OPTIONS_VARIABLE = "info"
_LOADER_MODULE = f"{_PACKAGE}.state_dict_loader"
_READER_VARIABLE = "storage_reader"


def is_checkpoint_package_imported() -> bool:
    """Return whether anybody has imported torch.distributed.checkpoint, which takes a second."""
    return _PACKAGE in sys.modules


def is_called_for_checkpoint() -> bool:
    """Return whether a function of torch.distributed.checkpoint is running in the calling thread."""
    return _find_caller() is not None


def is_creating_optimizer_state() -> bool:
    """Return whether `get_state_dict` or `set_state_dict` steps the optimizer only to create its state."""
    caller = _find_caller()
    if caller is None:
        return False
    if _is_of_state_dict_module(caller) and _CREATES_STATE not in caller.f_globals:
        warn_of_change(f"{_STATE_DICT_MODULE}.{_CREATES_STATE}", "a checkpoint of a new optimizer may begin a round")
    return caller.f_code.co_name == _CREATES_STATE


def has_state_dict_option(name: str) -> bool:
    """Return whether `get_state_dict` or `set_state_dict` is running with a flag of `StateDictOptions` set."""
    caller = _find_caller()
    if caller is None:
        return False
    options = caller.f_locals.get(_OPTIONS_VARIABLE)
    expects_options = _is_of_state_dict_module(caller) and caller.f_code.co_name != _CREATES_STATE
    if expects_options and not hasattr(options, name):
        variable = f"{_STATE_DICT_MODULE}.{caller.f_code.co_name}.{_OPTIONS_VARIABLE}.{name}"
        warn_of_change(variable, "a checkpoint with that option may fail to load")
    return bool(getattr(options, name, False))


def list_keys_being_loaded() -> Collection[str] | None:
    """Return the flat keys of the checkpoint if its `load` is asking for the state that it will fill; else None."""
    caller = _find_caller()
    if caller is None or caller.f_globals.get("__name__") != _LOADER_MODULE:
        return None
    reader = caller.f_locals.get(_READER_VARIABLE)
    if reader is None:
        warn_of_change(f"{_LOADER_MODULE}.load.{_READER_VARIABLE}", "a load on more ranks may fail")
        return None
    keys: Collection[str] = reader.read_metadata().state_dict_metadata.keys()
    return keys


def _is_of_state_dict_module(frame: FrameType) -> bool:
    return frame.f_globals.get("__name__") == _STATE_DICT_MODULE


def _find_caller() -> FrameType | None:
    """Return the frame of the innermost running function of torch.distributed.checkpoint, or None."""
    if _PACKAGE not in sys.modules:
        return None
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and not frame.f_globals.get("__name__", "").startswith(_PACKAGE):
        frame = frame.f_back
    return frame
