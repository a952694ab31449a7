"""A table of quick cases as one test."""

from collections.abc import Callable, Iterable, Sequence
from functools import wraps
from inspect import signature
from typing import Any

Test = Callable[..., None]


def for_each_row(names: str | Sequence[str], rows: Iterable[Any]) -> Callable[[Test], Test]:
    """Like `pytest.mark.parametrize`, but all rows are one test; a failure names its row.

    Each row has an empty `tmp_path` of its own. All other fixtures are shared.
    """
    cases = [{names: row} if isinstance(names, str) else dict(zip(names, row, strict=True)) for row in rows]
    assert cases

    def decorate(test: Test) -> Test:
        @wraps(test)
        def run(**given: Any) -> None:
            for number, case in enumerate(cases):
                fixtures = dict(given)
                if "tmp_path" in given:
                    fixtures["tmp_path"] = given["tmp_path"] / f"row{number}"
                    fixtures["tmp_path"].mkdir()
                try:
                    test(**fixtures, **case)
                except BaseException as error:  # the failure of `pytest.raises` is no Exception
                    error.add_note(f"in row {number}: {case!r:.500}")
                    raise

        whole = signature(test)
        others = [parameter for name, parameter in whole.parameters.items() if name not in cases[0]]
        run.__signature__ = whole.replace(parameters=others)  # type: ignore[attr-defined]
        return run

    return decorate
