"""Converts a method's State to named tensors and a JSON tree, and back, without any code in the State's class.

Checkpoints and the state that a node hands to a neighbor use this format. Begin with `packing.py`; `unpacking.py` is
its inverse. `class_names.py` names the classes in a tree, and `tensor_bytes.py` turns tree and tensors into bytes.

Finite numbers, strings, booleans and None stand for themselves in the tree; any other value is a mapping with one key:

    {"tensor": name}                          the stored tensor of that name
    {"host": name}                            the same, kept on the CPU while the model is on a GPU
    {"view": [name, offset, size, stride]}    memory shared with a stored tensor
    {"generator": name}                       the state of a torch.Generator
    {"optimizer": [x, state_dict]}            a local optimizer and the flat vector to which it is bound
    {"object": [module, class, {field: ...}]} a dataclass;  {"named": [module, class, [...]]}  a named tuple;
                                              for this package's classes, `module` is "decentral" in all its modules
    {"dict": [[key, value], ...]}, {"list": [...]}, {"tuple": [...]}, {"float": "nan"}
"""

from decentral.runtime.state_serialization.class_names import HOLD_STATE_CLASSES
from decentral.runtime.state_serialization.packing import pack
from decentral.runtime.state_serialization.tensor_bytes import read_bytes, unshare_memory, write_bytes
from decentral.runtime.state_serialization.unpacking import move_fields_to_parts, unpack

__all__ = [
    "HOLD_STATE_CLASSES",
    "move_fields_to_parts",
    "pack",
    "read_bytes",
    "unpack",
    "unshare_memory",
    "write_bytes",
]
