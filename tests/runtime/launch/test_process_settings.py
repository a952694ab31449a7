"""Limits of the operating system that end large jobs, and what is told of them."""

import os
import resource
import warnings

import pytest

from decentral.runtime.launch.process_settings import raise_file_limit, use_environment, warn_of_file_limit


def test_a_rank_may_open_as_many_files_as_the_hard_limit_allows() -> None:
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (before[1] // 2, before[1]))
    try:
        raise_file_limit()
        assert resource.getrlimit(resource.RLIMIT_NOFILE) == (before[1], before[1])
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


def test_too_few_files_for_the_ranks_are_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (1024, 1024))
    with pytest.warns(UserWarning, match=r"may open 1024 files, but 2000 ranks need about 2040; raise the limit"):
        warn_of_file_limit(2000, tcp_links=2)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        warn_of_file_limit(500, tcp_links=9)


def test_variables_for_children_do_not_stay_in_this_process(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a later command of this process would take itself for a rank of ours, and print no error."""
    monkeypatch.setenv("OWN", "before")
    monkeypatch.delenv("NEW", raising=False)
    with use_environment({"OWN": "within", "NEW": "1"}):
        assert (os.environ["OWN"], os.environ["NEW"]) == ("within", "1")
    assert os.environ["OWN"] == "before"
    assert "NEW" not in os.environ
