"""Fixtures for all tests."""

import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from members import Lab, Member
from support.process import Command

pytest.register_assert_rewrite("checks")


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Reports skipped tests to `.ci/run`, like tests/skip.sh."""
    if report.skipped and isinstance(report.longrepr, tuple) and (path := os.environ.get("KONTIKI_CI_SKIPS")):
        with open(path, "a") as skips:
            print(report.longrepr[2].removeprefix("Skipped: "), file=skips)


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Lab]:
    with closing(Lab(tmp_path)) as lab:
        yield lab
    for process in lab.started[-3:]:
        print(process.log_path, process.log()[-1500:], sep="\n")


@pytest.fixture
def member(lab: Lab) -> Member:
    return lab.member()


@pytest.fixture
def released() -> Command:
    """The latest release. `old_data` has the directories of an earlier one."""
    if not (binary := os.environ.get("KONTIKI_RELEASED")):
        pytest.skip("upgrades in tests/switching: KONTIKI_RELEASED is not set")
    return [binary, "serve"]
