"""Reports skipped tests to `.ci/run`, like tests/skip.sh."""

import os

import pytest


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    if report.skipped and (path := os.environ.get("KONTIKI_CI_SKIPS")):
        reason = report.longrepr[2] if isinstance(report.longrepr, tuple) else report.nodeid
        with open(path, "a") as skips:
            print(reason.removeprefix("Skipped: "), file=skips)
