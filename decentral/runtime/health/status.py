"""The state of a running job, from the reports of its nodes, as `decentral status` shows it."""

from time import monotonic
from typing import Any

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.runtime.coordination.reports import Activity, Report, Reports

SILENT_S = 5.0
"""Seconds without a report after which a node counts as silent."""
USUAL_STEPS = 3
"""A node counts as stalled if it has made no step for `SILENT_S`, and for the time of so many of its steps."""

Status = dict[str, Any]
"""A job's status, fit for JSON. The list `nodes` describes each node, vacant or not; it is empty before any run."""


class StatusBoard:
    """Keeps the latest report of each node of a job, and turns the reports into a `Status`.

    The clocks of hosts may differ, so the age of a report counts from the moment at which the board first read it.

    Args:
        store: the store that all ranks of the job share.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._nodes = 0
        self._latest: dict[int, tuple[Report, float]] = {}  # by node, with the time at which it was first read

    def refresh(self) -> None:
        """Read the reports; call it about once a second. Raises StoreError if the store is gone."""
        if (reports := Reports.find_latest(self._store)) is None:
            return
        self._nodes = reports.nodes
        for node in range(reports.nodes):
            report = reports.read(node)
            previous, _ = self._latest.get(node, (None, 0.0))
            if report is not None and (previous is None or previous.number != report.number):
                self._latest[node] = report, monotonic()

    def list_training(self) -> list[Report]:
        """Return the latest reports of the nodes that take part in the training, as far as they have been heard."""
        idle = (Activity.COMING_BACK, Activity.ENDED)
        heard = [report for report, read_s in self._latest.values() if monotonic() - read_s <= SILENT_S]
        return [report for report in heard if report.activity not in idle]

    def describe(self) -> Status:
        """Return the status as of the last `refresh`."""
        return {"nodes": [self._describe_node(node) for node in range(self._nodes)]}

    def _describe_node(self, node: int) -> dict[str, Any]:
        report, read_s = self._latest.get(node, (None, 0.0))
        if report is None:
            empty_fields = dict.fromkeys(_describe_report(Report(""), 0.0))
            return empty_fields | {"node": node, "state": "vacant"}
        return _describe_report(report, monotonic() - read_s) | {"node": node}


def _describe_state(report: Report, age_s: float) -> str:
    if age_s > SILENT_S and report.activity != Activity.ENDED:
        return "silent"
    if report.activity == Activity.WAITING and report.activity_s < 1:  # every step communicates for a moment
        return Activity.TRAINING.value
    is_overdue = report.activity_s > SILENT_S and report.activity_s * report.steps_per_s > USUAL_STEPS
    if report.activity == Activity.TRAINING and is_overdue and not report.waited_s:
        return "stalled"
    return report.activity


def _describe_report(report: Report, age_s: float) -> dict[str, Any]:
    """Return a node's entry in a `Status`; the caller fills in `node`."""
    has_pass = report.pass_steps is not None and report.steps_per_s > 0
    state = _describe_state(report, age_s)
    mostly_waits = report.waiting_share > 0.5
    return {
        "node": None,
        "host": report.host,
        "state": state,
        "step": report.shown_step,
        "own_steps": report.steps,
        "steps_per_s": 0.0 if state == "stalled" else report.steps_per_s,
        "last_seen_s": round(age_s, 1),
        "neighbors": report.neighbors,
        "lost_neighbors": report.lost_neighbors,
        "pass_steps": report.pass_steps,
        "pass_s": round((report.pass_steps or 0) / report.steps_per_s, 3) if has_pass else None,
        "limited_by": report.pass_limit or ("neighbors" if mostly_waits else None),
    }
