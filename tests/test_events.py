"""Each event reaches the user once: on stderr if logging is not configured, else in the handlers."""

import logging
import subprocess
import sys

import pytest
from torch.distributed import HashStore

from decentral.runtime.events import NodeEvent, disable_logging, log_event, omit_repeats
from decentral.runtime.health.announcements import Announcements
from tests.support.event_log import EventLog

LEFT_OUT = "node 2 is left out in round 7: 100% of its messages are late"
BACK = "node 2 is back, with its own model"
SCRIPT = f"""
import logging, sys
from decentral.runtime.events import NodeEvent
{{setup}}
NodeEvent({LEFT_OUT!r}).log()
NodeEvent({BACK!r}, level=logging.INFO).log()
logging.getLogger("decentral").warning("node %d", 3)
"""
HANDLER = "logging.getLogger('decentral').addHandler(logging.StreamHandler())"


@pytest.mark.parametrize(
    ("setup", "expected"),
    [
        ("", [f"decentral: {LEFT_OUT}", f"decentral: {BACK}", "decentral: node 3"]),
        ("logging.basicConfig(format='%(message)s')", [LEFT_OUT, "node 3"]),
        ("logging.basicConfig(format='%(levelname)s', level='INFO')", ["WARNING", "INFO", "WARNING"]),
        (HANDLER, [LEFT_OUT, "node 3"]),
        ("logging.getLogger('decentral').setLevel('WARNING')", [f"decentral: {LEFT_OUT}", "decentral: node 3"]),
        ("logging.getLogger('decentral').setLevel('ERROR')", []),
        ("logging.disable()", []),
    ],
)
@pytest.mark.processes
@pytest.mark.unforked
def test_an_event_is_told_once(setup: str, expected: list[str]) -> None:
    done = subprocess.run(
        [sys.executable, "-c", SCRIPT.format(setup=setup)], capture_output=True, text=True, check=True
    )
    assert done.stderr.splitlines() == expected


def test_an_event_that_another_host_has_posted_keeps_its_fields_whatever_its_line_says(event_log: EventLog) -> None:
    store = HashStore()
    Announcements(store, None).post_event(NodeEvent(LEFT_OUT, "spike", {"node": 5}, logging.ERROR))
    Announcements(store, NodeEvent.log).tell_news()
    (record,) = map(vars, event_log.records)
    assert (record["levelname"], record["event"], record["node"], record["msg"]) == ("ERROR", "spike", 5, LEFT_OUT)


def test_logging_works_again_after_a_launch() -> None:
    with pytest.raises(KeyError), disable_logging():  # noqa: PT012
        assert not logging.getLogger("torch").isEnabledFor(logging.CRITICAL)
        raise KeyError
    assert logging.getLogger("decentral").isEnabledFor(logging.WARNING)


def test_a_comparison_tells_each_choice_once(capsys: pytest.CaptureFixture[str]) -> None:
    with omit_repeats("schedule"):
        for line, steps in (("3 (1 s)", 3), ("3, after 2 s", 3), ("4 (2 s)", 4)):
            log_event(logging.INFO, "schedule", line, pass_steps=steps)
        log_event(logging.INFO, "other", "3 (2 s)", pass_steps=3)
    log_event(logging.INFO, "schedule", "3 (3 s)", pass_steps=3)
    lines = capsys.readouterr().err.replace("decentral: ", "").splitlines()
    assert lines == ["3 (1 s)", "4 (2 s)", "3 (2 s)", "3 (3 s)"]
