"""Read Parquet files and data sets that Hugging Face's `save_to_disk` wrote, through pyarrow. No network is used."""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from io import BytesIO
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import numpy as np
import pyarrow as pa
from pyarrow import types

from decentral.data.data_files import check_size, describe_content, is_hidden, list_files
from decentral.data.readers.pictures import Picture, load_pictures
from decentral.data.readers.text_numbers import TextColumn, split_distinct
from decentral.data.table import Array, LazyColumns, Table
from decentral.errors import ConfigError, MissingEnvironmentError

INDEX_COLUMN = re.compile(r"__index_level_\d+__")
"""Names that pandas gives to the rows' names in a Parquet file."""


@contextmanager
def limit_memory(path: Path) -> Iterator[None]:
    """Let Arrow use the system's allocator within the context: its own reserves gigabytes, which `ulimit -v` counts.

    Raises:
        MissingEnvironmentError: the table at the path does not fit in memory.
    """
    pool = pa.default_memory_pool()
    pa.set_memory_pool(pa.system_memory_pool())
    try:
        yield
    except MemoryError:  # not kept as the cause, for which the command line would advise a smaller model
        raise MissingEnvironmentError(
            f"{path}: does not fit in memory, where all samples are held; use a subset, or raise the limit (ulimit "
            "-v, or that of the job)"
        ) from None
    finally:
        pa.system_memory_pool().release_unused()
        pa.set_memory_pool(pool)


def list_parts(path: Path) -> list[Path]:
    """Return the Parquet files in a folder in the order of their numbers, or a file itself."""
    if not path.is_dir():
        return [path]
    files = [file for file in list_files(path, depth=8) if file.suffix.lower() in (".parquet", ".parq", ".pq")]
    parts = [file for file in files if not any(name.startswith("_") for name in file.relative_to(path).parts)]
    return sorted(parts, key=lambda part: re.sub(r"\d+", lambda number: number[0].zfill(20), str(part)))


def read_parquet(path: Path, size: int | None = None) -> Table:
    """Read a Parquet file, or a folder of parts; folders in it such as `town=Bern` become a column.

    Args:
        path: the file or folder.
        size: height and width of pictures in it, if it has any.

    Raises:
        ConfigError: a file cannot be read, the parts have different columns, or the table is too large.
        MissingEnvironmentError: it does not fit in memory.
    """
    with limit_memory(path):
        parts = list_parts(path)
        if not parts:
            raise ConfigError(f"{path}: found {describe_content(path)}; expected files that end in .parquet")
        sizes = []
        for part in parts:
            with _open_parquet(part) as file:
                groups = [file.metadata.row_group(index) for index in range(file.num_row_groups)]
            sizes += [max(group.total_byte_size, group.num_rows * group.num_columns) for group in groups]
        check_size(path, sum(sizes))
        tables = []
        for part in parts:
            with _open_parquet(part) as file:
                tables.append(file.read(use_threads=False))
        table = _add_folder_columns(_join_parts(tables, parts), [len(table) for table in tables], parts, path)
    described = json.loads((table.schema.metadata or {}).get(b"huggingface", b"{}"))
    return _convert(table, described.get("info", {}).get("features") or {}, path, size)


@contextmanager
def _open_parquet(path: Path) -> Iterator[Any]:
    from pyarrow import parquet

    try:
        with parquet.ParquetFile(path, pre_buffer=False) as file:
            yield file
    except MemoryError:
        raise
    except (pa.ArrowException, OSError) as error:
        raise ConfigError(f"{path}: cannot be read ({_first_line(error)}); expected a Parquet file") from error


def _join_parts(tables: Sequence[Any], parts: Sequence[Path]) -> Any:
    if len(tables) == 1:
        return tables[0]
    names = [{name for name in table.column_names if not INDEX_COLUMN.fullmatch(name)} for table in tables]
    for part, columns in zip(parts, names, strict=True):
        if different := sorted(columns ^ names[0]):
            raise ConfigError(
                f"only one of {parts[0]} and {part} has the column {different[0]!r}; all parts must have the same "
                "columns"
            )
    try:
        return pa.concat_tables(tables, promote_options="permissive")
    except (pa.ArrowInvalid, pa.ArrowTypeError) as error:
        raise ConfigError(f"{parts[0].parent}: its parts do not form one table ({_first_line(error)})") from error


def _add_folder_columns(table: Any, counts: Sequence[int], parts: Sequence[Path], root: Path) -> Any:
    """Add the columns by which Spark, Hive or pandas split a table into folders."""
    folders = [part.relative_to(root).parts[:-1] for part in parts]
    keys = [dict(unquote(name).split("=", 1) for name in names if "=" in name) for names in folders]
    for name in dict.fromkeys(name for values in keys for name in values if name not in table.column_names):
        cells = [values.get(name, "").replace("__HIVE_DEFAULT_PARTITION__", "") for values in keys]
        numbers = TextColumn(pa.chunked_array([cells])).parse_numbers(".")
        column = np.repeat(np.array(cells, object) if numbers is None else numbers, counts)
        table = table.append_column(name, pa.array(column))
    return table


def is_saved_dataset(folder: Path) -> bool:
    """Return whether `save_to_disk` wrote a folder."""
    return (folder / "dataset_dict.json").is_file() or (
        (folder / "dataset_info.json").is_file() and any(folder.glob("*.arrow"))
    )


def read_saved_dataset(folder: Path, size: int | None = None) -> tuple[Table, Table | None]:
    """Read a data set, or the training and test splits of several.

    Raises:
        ConfigError: files are missing or damaged, or there is no training split.
    """
    if not (folder / "dataset_dict.json").is_file():
        return _read_split(folder, size), None
    splits = _read_json(folder / "dataset_dict.json").get("splits", [])
    train = "train" if "train" in splits else splits[0] if len(splits) == 1 else None
    if train is None:
        raise ConfigError(f"{folder}: found the splits {', '.join(splits)}; expected train, and test if there is one")
    test = next((name for name in ("test", "validation", "valid", "val") if name in splits and name != train), None)
    notes = tuple(f"split {name}" for name in splits if name not in (train, test))
    return _read_split(folder / train, size, notes), None if test is None else _read_split(folder / test, size)


def _read_split(folder: Path, size: int | None, notes: tuple[str, ...] = ()) -> Table:
    info = _read_json(folder / "dataset_info.json")
    parts = []
    for path in _list_arrow_files(folder):
        try:
            with pa.memory_map(str(path)) as file:
                parts.append(_open_stream(file).read_all())
        except (pa.ArrowException, OSError) as error:
            raise ConfigError(f"{path}: cannot be read ({_first_line(error)}); save the data set again") from error
    return _convert(pa.concat_tables(parts), info.get("features") or {}, folder, size, notes)


def _list_arrow_files(folder: Path) -> list[Path]:
    """Return the files with the samples, in their order; the state also tells whether samples were selected."""
    state = _read_json(folder / "state.json") if (folder / "state.json").is_file() else {}
    names = [entry["filename"] for entry in state.get("_data_files") or ()]
    files = [folder / Path(name).name for name in names] or sorted(
        path for path in folder.glob("*.arrow") if not is_hidden(path)
    )
    if state.get("_indices_data_files"):
        raise ConfigError(f"{folder}: holds a selection of samples; call flatten_indices() before save_to_disk")
    if missing := [path.name for path in files if not path.is_file()]:
        raise ConfigError(f"{folder}: {missing[0]} is missing; found {describe_content(folder)}")
    if not files:
        raise ConfigError(f"{folder}: found {describe_content(folder)}; expected files that end in .arrow")
    return files


def _open_stream(file: Any) -> Any:
    """Open Arrow data as a stream, which Hugging Face writes, or as a file."""
    try:
        return pa.ipc.open_stream(file)
    except pa.ArrowInvalid:
        file.seek(0)
        return pa.ipc.open_file(file)


def _convert(
    table: Any, features: Mapping[str, Any], path: Path, size: int | None, notes: tuple[str, ...] = ()
) -> Table:
    """Convert an Arrow table; `features` are Hugging Face's descriptions of its columns."""
    if not table.num_rows:
        raise ConfigError(f"{path}: has no rows; expected a sample in each row")
    cells = dict(zip(table.column_names, table.columns, strict=True))
    converted: dict[str, Array] = {}

    def convert(name: str) -> Array:
        if name not in converted:
            with limit_memory(path):
                converted[name] = convert_column(cells[name], f"column {name!r}", size)
                del cells[name]
        return converted[name]

    labels = {name: feature.get("names") for name, feature in features.items() if isinstance(feature, dict)}
    names = {name: list(map(str, classes)) for name in cells if isinstance(classes := labels.get(name), list)}
    columns = LazyColumns((name for name in cells if not INDEX_COLUMN.fullmatch(name)), convert)
    notes += ("the index of pandas",) * (len(columns) < len(cells))
    return Table(columns, table.num_rows, class_names=names, notes=notes)


def convert_column(column: Any, where: str, size: int | None) -> Array:
    """Convert a chunked Arrow array to a column of a `Table`.

    Raises:
        ConfigError: it has values of a type that models do not take.
    """
    kind = column.type
    if isinstance(kind, pa.BaseExtensionType):  # arrays of Hugging Face, and others
        kind = kind.storage_type
        column = pa.chunked_array([chunk.storage for chunk in column.chunks], kind)
    if types.is_dictionary(kind):
        column, kind = column.cast(kind.value_type), kind.value_type
    if types.is_string(kind) or types.is_large_string(kind) or types.is_string_view(kind):
        distinct, indices = split_distinct(column)
        return np.array([text or "" for text in distinct], object)[indices]
    if types.is_struct(kind) and {"bytes", "path"} <= {kind.field(index).name for index in range(kind.num_fields)}:
        return _decode_pictures(column.to_pylist(), where, size)
    if types.is_list(kind) or types.is_large_list(kind) or types.is_fixed_size_list(kind):
        return _stack_lists(column.to_pylist(), where)
    if types.is_decimal(kind) or types.is_null(kind):
        column = column.cast(pa.float64())
    elif types.is_boolean(kind):
        column = column.cast(pa.int64())
    elif not (types.is_integer(kind) or types.is_floating(kind)):
        raise ConfigError(f"{where} has values of type {kind}, not numbers, text or images")
    return np.asarray(column.to_numpy())


def _stack_lists(rows: Sequence[Any], where: str) -> Array:
    try:
        values = np.array(rows)
    except ValueError:
        values = np.array(None)
    if values.dtype.kind not in "biuf":
        raise ConfigError(f"{where} has lists of different lengths, or lists that are not numeric")
    return values


def _decode_pictures(cells: Sequence[Any], where: str, size: int | None) -> Array:
    def read() -> Iterator[Picture]:
        for row, cell in enumerate(cells):
            if not cell or not cell["bytes"]:
                raise ConfigError(f"{where} has no image in row {row + 1}, only a path")
            yield Picture(f"{where}, row {row + 1}", BytesIO(cell["bytes"]))

    return load_pictures(read(), len(cells), size)


def _read_json(path: Path) -> dict[str, Any]:
    try:
        found = json.loads(path.read_bytes())
    except (OSError, ValueError) as error:
        raise ConfigError(f"{path}: cannot be read ({_first_line(error)}); save the data set again") from error
    if not isinstance(found, dict):
        raise ConfigError(f"{path}: holds no mapping; save the data set again")
    return found


def _first_line(error: Exception) -> str:
    return (str(error).splitlines() or [type(error).__name__])[0][:200]
