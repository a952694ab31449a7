"""Let a rank die."""

from decentral.runtime.drivers.rank import RankDriver


def die(driver: RankDriver) -> None:
    """End a rank's links as the kernel does for a killed process: without a farewell."""
    assert driver.membership is not None
    driver.membership._membership.is_evicted = True  # so that it reports nothing
    driver.membership.drop_all()
