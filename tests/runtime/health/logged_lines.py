"""List the lines that a test has logged."""

from tests.support.event_log import EventLog


def list_lines(event_log: EventLog, event: str) -> list[str]:
    return [record.getMessage() for record in event_log.records if vars(record).get("event") == event]
