"""Load data of which each node has its own table. Sites agree on one encoding, and no row leaves its process.

Each site sends all others two messages: its columns (`site_columns`), then its sums (`site_sums`). What follows from
them is computed by every site alike. A simulation holds all tables and takes the same steps, and so has the same bits.
"""

import json
import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate
from pathlib import Path
from typing import TypeVar
from zlib import crc32

import torch
from torch import Tensor

from decentral import config
from decentral.config.data import NODE
from decentral.data.dataset import Data, Site, build_data
from decentral.data.encoding import ColumnEncoding, ColumnNotice, Encoding
from decentral.data.encoding_fit import choose_target_scale
from decentral.data.site_columns import CommonColumns, Message, SiteColumns, agree_on_columns
from decentral.data.site_sums import SiteSums, merge_inputs, merge_moments, unify_spellings
from decentral.data.site_table import SiteTable
from decentral.data.site_units import warn_of_other_units
from decentral.data.table import list_names
from decentral.data.table_data import report_encoding
from decentral.data.targets import TargetKind, TargetReading, Targets
from decentral.errors import ConfigError, DecentralError, Notice

M = TypeVar("M", bound=Message)

Gather = Callable[[str, str], Sequence[str]]
"""Called by all nodes as gather(key, own text); returns the text of each node."""


@dataclass(frozen=True)
class Sites:
    """The sites of an experiment.

    Args:
        folder: where relative paths start.
        kind: the experiment's `targets`.
    """

    section: config.TableFile
    nodes: int
    folder: Path
    dtype: torch.dtype
    kind: TargetKind | None

    def load_all(self) -> Data:
        """Load the tables of all nodes in this process.

        Raises:
            ConfigError: a table is absent or at fault, or they do not fit together.
        """
        if NODE not in self.section.name and self.nodes > 1:
            raise ConfigError(
                f"with local: true each node has its own {self.section.name}; start one rank at each site, or for all "
                f"nodes on this machine put {NODE} into the name, such as 'site-{NODE}.csv' for site-0.csv and so on",
                (*self.section.path, "local"),
            )
        return self._load(self._open(range(self.nodes)), None)

    def load_own(self, node: int, gather: Gather) -> Data:
        """Load the table of one node; all nodes call this together.

        Raises:
            ConfigError: at all nodes, if a table is absent or at fault, or they do not fit together. An error that
                may quote a value has a note with what other nodes may learn of it.
        """
        return self._load(self._open([node]), gather)

    def load_present(self) -> Data:
        """Load the tables that this machine has, of which the first stands in for those that it has not."""
        tables = self._open(range(self.nodes if NODE in self.section.name else 1))
        tables = {node: table for node, table in tables.items() if not table.absent_file} or {0: tables[0]}
        data = self._load(tables, None)
        if len(tables) < self.nodes:
            text = (
                f"{tables[min(tables)].section.name} is used in place of {self.nodes - len(tables)} of {self.nodes} "
                "sites"
            )
            warnings.warn(f"{text}, whose files are not here; `train` compares them when it starts", Notice, 2)
        return data

    def _open(self, nodes: Sequence[int]) -> dict[int, SiteTable]:
        return {node: SiteTable(self.section, node, self.folder, self.kind) for node in nodes}

    def _load(self, tables: Mapping[int, SiteTable], gather: Gather | None) -> Data:
        try:
            columns = self._share(SiteColumns, SiteTable.read, tables, gather)
            self._check_excluded(columns, is_whole=gather is not None or len(tables) == self.nodes)
            common = agree_on_columns(columns, self.section, self.kind)
            sums = unify_spellings(self._share(SiteSums, lambda table: table.sum_up(common), tables, gather))
            known = {node: sums[node] for node in (range(self.nodes) if gather else tables)}
            encoding = self._build_encoding(list(known.values()), common, tables)
        except ConfigError as error:
            error.at = error.at or self.section.path
            raise
        report_encoding(encoding)
        _warn_of_differences(known, encoding)
        warn_of_other_units(known, encoding.source)
        parts = {node: table.encode(encoding, common.choice.label) for node, table in tables.items()}
        if gather is None:
            parts = {node: parts.get(node, parts[min(parts)]) for node in range(self.nodes)}
        return self._build_data(parts, sums, encoding)

    def _share(
        self, kind: type[M], describe: Callable[[SiteTable], M], tables: Mapping[int, SiteTable], gather: Gather | None
    ) -> list[M]:
        """Return the message of each node."""
        if gather is None:
            messages = {node: describe(table) for node, table in tables.items()}
            return [messages.get(node, messages[min(messages)]) for node in range(self.nodes)]
        ((node, table),), key = tables.items(), f"sites/{kind.__name__}"
        try:
            own = describe(table).model_dump_json()
        except DecentralError as own_error:
            fault = f"has no file {table.absent_file}; put it there, or correct the path"
            if table.absent_file is None:
                fault = (
                    f"cannot use its {table.section.name}; it prints the reason, but does not send it, since it may "
                    "quote the data"
                )
            gather(key, json.dumps(fault))
            own_error.add_note(f"node {node} {fault}")
            raise
        texts = gather(key, own)
        if texts[node] != own:
            raise ConfigError(f"{table.section.name} has changed since the job began; restore it")
        for other, text in enumerate(texts):
            if isinstance(found := json.loads(text), str):
                error = ConfigError(f"node {other} {found}")
                error.echo = True
                raise error
        return [kind.model_validate_json(text) for text in texts]

    def _check_excluded(self, sites: Sequence[SiteColumns], *, is_whole: bool) -> None:
        """Refuse an entry of `exclude` that no site has, before anything is sent of the column that it was to be."""
        if unknown := [name for name in self.section.exclude if not any(name in site.excluded for site in sites)]:
            problem = f"column {str(unknown[0])!r} for exclude; found {list_names(list(sites[0].columns), 12)}"
            if is_whole:
                raise ConfigError(f"{self.section.name}: no node has a {problem}")
            warnings.warn(f"{self.section.name}: another site must have the {problem}", stacklevel=2)

    def _build_encoding(
        self, sums: Sequence[SiteSums], common: CommonColumns, tables: Mapping[int, SiteTable]
    ) -> Encoding:
        label, _, unused = common.choice
        columns = [*merge_inputs(sums, common), ColumnEncoding(name=label, kind="targets")]
        columns += [ColumnEncoding(name=name, kind="unused", reason=why) for name, why in unused.items()]
        order = {name: position for position, name in enumerate(common.order)}
        names = {name for site in sums for name in site.classes}
        scale = choose_target_scale(*merge_moments(sums, label)) if common.targets == "numbers" else (0.0, 1.0)
        rows = sum(site.samples for site in sums), sum(site.test_samples for site in sums)
        notes = [
            f"{rows[0]:,} rows for training and {rows[1]:,} for testing at {len(sums)} site{'s' * (len(sums) > 1)}"
        ]
        for table in tables.values():
            for note in table.notes:
                warnings.warn(f"{table.section.name}: {note}", Notice, stacklevel=2)
        return Encoding(
            source=self.section.name,
            columns=sorted(columns, key=lambda column: order[column.name]),
            classes=(sorted(map(int, names)) if common.targets == "integers" else sorted(names)) or None,
            target_shape=[],
            target_mean=scale[0],
            target_deviation=scale[1],
            dtype="float64" if self.dtype == torch.float64 else "float32",
            missing=self.section.missing,
            size=self.section.size,
            notes=notes,
            **tables[min(tables)].describe_format(),
        )

    def _build_data(self, parts: Mapping[int, list[Tensor]], sums: Sequence[SiteSums], encoding: Encoding) -> Data:
        """Join the samples that this process holds."""
        inputs, targets, test_inputs, test_targets = map(torch.cat, zip(*parts.values(), strict=True))
        names = None if encoding.classes is None else list(map(str, encoding.classes))
        classes = len(names) if names else None
        reading = TargetReading(f"{classes} classes" if names else "numbers to predict", self.kind is not None)
        data = build_data(inputs, test_inputs, Targets(targets, test_targets, classes, reading), names)
        shards = _list_indices([site.samples for site in sums], list(parts))
        tests = _list_indices([site.test_samples for site in sums], list(parts))
        name = self.section.name.removeprefix("./")
        sites = tuple(Site(name.replace(NODE, str(n)) if NODE in name else None, own) for n, own in enumerate(tests))
        checksum = crc32(repr([site.checksum for site in sums]).encode())
        return replace(data, shards=shards, sites=sites, checksum=checksum, encoding=encoding)


def _list_indices(counts: Sequence[int], held: Sequence[int]) -> tuple[Tensor, ...]:
    """Return each node's indices among the samples of the `held` nodes; those of other nodes only have a length."""
    ends = dict(zip(held, accumulate(counts[node] for node in held), strict=True))
    return tuple(
        torch.arange(ends[node] - count, ends[node], device="cpu")
        if node in ends
        else torch.empty(count, device="meta")
        for node, count in enumerate(counts)
    )


def _warn_of_differences(sums: Mapping[int, SiteSums], encoding: Encoding) -> None:
    """Report sites that lack classes, and those that have the same rows."""
    classes, first = [str(name) for name in encoding.classes or ()], dict[int, int]()
    for node, site in sums.items():
        if lacking := [name for name in classes if name not in site.classes]:
            warnings.warn(f"{encoding.source}: node {node} has no row of class {list_names(lacking)}", ColumnNotice, 2)
        if (other := first.setdefault(site.checksum, node)) != node:
            warnings.warn(f"{encoding.source}: nodes {other} and {node} have the same rows; give each its own", None, 2)
