"""Tables that release 4489214 read otherwise than today's rules do."""

from collections.abc import Callable, Iterable


def _write(header: str, rows: Iterable[Iterable[object]], separator: str = ",") -> str:
    return "".join(f"{line}\n" for line in (header, *(separator.join(map(str, row)) for row in rows)))


def _name(count: int) -> str:
    return ",".join(f"x{number}" for number in range(count))


TABLES: dict[str, Callable[[], str]] = {
    "large": lambda: _write(
        f"id,{_name(99)},label", ([n, *(f"{n * k % 97 / 7:.18f}" for k in range(99)), n % 2] for n in range(2000))
    ),
    "large bytes": lambda: _write(
        f"{_name(9)},label", ([*(f"{n * k % 251:200}" for k in range(9)), n % 2] for n in range(2300))
    ),
    "categories as pixels": lambda: _write(
        "height,town,job,label", ([150 + n % 47, f"t{n % 40}", f"j{n % 25}", n % 2] for n in range(200))
    ),
    "categories alone": lambda: _write("town,label", ([f"t{n % 7}", n % 2] for n in range(200))),
    "three decimals": lambda: _write("x;y", ([f"{n % 2},{n:03}", f"0,{7 * n % 999:03}"] for n in range(99)), ";"),
    "word among ages": lambda: _write("age,label", (["unknown" if n == 7 else n % 50, n % 2] for n in range(200))),
    "prices": lambda: _write("area,y", ([n * n % 89 / 3, 100.5 + n] for n in range(200))),
    "whole prices": lambda: _write("area,y", ([n * n % 89 / 3, 1000 * (n % 150)] for n in range(200))),
}
