"""The garbage collector still knows the objects of a class."""

import gc

from decentral.patches.instances import find_instances


class Base:
    pass


class Derived(Base):
    pass


def test_objects_of_subclasses_are_found_and_frozen_ones_on_request() -> None:
    was_frozen = gc.get_freeze_count() > 0
    old = Base()
    gc.freeze()
    try:
        new = Derived()
        assert find_instances(Base) == [new]
        assert {*find_instances(Base, includes_frozen=True)} == {old, new}
        assert gc.get_freeze_count() > 0
    finally:
        if not was_frozen:
            gc.unfreeze()
