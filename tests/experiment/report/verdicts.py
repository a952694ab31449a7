"""What the tests of verdicts share."""

from decentral.experiment.report.verdict import Verdict

LONG = "with a label that is as long as a label can be, and more"


def assert_fits(verdict: Verdict) -> list[str]:
    """Assert that a terminal of 80 columns shows the whole answer in four lines, and return them."""
    lines = verdict.format_lines()
    assert len(lines) <= 4
    assert max(map(len, lines)) <= 80
    assert not any(line.endswith(" …") for line in lines), lines
    return lines
