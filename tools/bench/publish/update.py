#!/usr/bin/env python3
"""Runs the commands of docs/reference/performance.md, and replaces the results below them.

A marker such as `<!-- results: throughput -->` names the summary that the page shows. The full
tables go to target/bench/all-results.md.

The page changes only once every command has succeeded on one commit and one machine. After a
failure or an interruption, a rerun keeps the finished measurements.
"""

import argparse
import hashlib
import os
import platform
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

from summaries import SUMMARIES, parse, render

PAGE = Path("docs/reference/performance.md")
CHART = Path("docs/images/throughput.svg")
# The page's first comparison writes it.
NEW_CHART = Path("target/bench/throughput/throughput.svg")
FINISHED = Path("target/bench/finished")
ALL_RESULTS = Path("target/bench/all-results.md")

BLOCK = re.compile(
    r"(?P<head>```sh\n(?P<commands>[^`]*)```\n\n<!-- (?P<kind>setup|results)(?:: (?P<summary>\S+))? -->\n)"
    r"(?:(?!<!--).)*<!-- end -->",
    re.DOTALL,
)

DISTURBED = "Warning: other programs"
BUSY_SHARE_MAX = 0.1
# Long enough for the kernel to write back the data of the previous command.
IDLE_WAIT_SECONDS = 60


class Failure(Exception):
    """An error with a message for the user."""


def run(commands: str) -> str:
    """Runs shell commands that must all succeed, and returns their standard output."""
    # The page names the programs by their paths in the default target directory.
    env = os.environ | {"CARGO_TARGET_DIR": str(Path("target").absolute())}
    env["TMPDIR"] = str(FINISHED.parent.absolute())  # /tmp may ignore fsync
    shell = ["bash", "-euo", "pipefail", "-c", commands]
    result = subprocess.run(shell, env=env, stdout=subprocess.PIPE, encoding="utf-8", check=False)
    if result.returncode != 0:
        raise Failure(f"a command exited with status {result.returncode}:\n{commands}{result.stdout}")
    return result.stdout


def commit() -> str:
    """Returns the last commit that changed more than the documentation."""
    sources = f"-- . ':!*.md' ':!{CHART}'"
    changed = run(f"git status --porcelain --untracked-files=no {sources}")
    if changed:
        raise Failure(f"the results must belong to a commit; commit or stash these files:\n{changed}")
    return run(f"git log -1 --abbrev=8 --format=%h {sources}").strip()


def describe_machine() -> str:
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    cores = len(os.sched_getaffinity(0))
    gibibytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    file_system = run(f"df --output=fstype {FINISHED}").split()[-1]
    return (
        f"- Machine: {model[1] if model else platform.machine()}, {cores} cores, "
        f"{gibibytes:.0f} GiB of memory, {file_system}, Linux {platform.release().split('-')[0]}"
    )


def busy_share() -> float:
    """Returns the share of the next second in which the CPUs work or wait for a disk."""

    def ticks() -> list[int]:
        return [int(field) for field in Path("/proc/stat").read_text().split()[1:9]]

    before = ticks()
    time.sleep(1)
    spent = [end - start for start, end in zip(before, ticks(), strict=True)]
    return 1 - spent[3] / sum(spent)


def tables(output: str) -> str:
    """Returns the Markdown tables of a benchmark's output, and its warnings."""
    if problem := re.search(r"^Skipped .*", output, re.MULTILINE):
        raise Failure(f"the results are incomplete: {problem[0]}")
    found = re.findall(r"(?:^\|.*\n)+", output, re.MULTILINE)
    if not found:
        raise Failure(f"a benchmark printed no table:\n{output}")
    warnings = re.findall(r"^Warning: .*\n", output, re.MULTILINE)
    return "\n".join(found + warnings).strip()


def measure(commands: str, setup: str, sample_load: Callable[[], float]) -> str:
    """Returns the tables of `commands`, and runs them unless they have finished on this setup."""
    # Virtual machines with the same description differ in speed.
    boot = Path("/proc/sys/kernel/random/boot_id").read_text()
    saved = FINISHED / hashlib.sha256((boot + setup + commands).encode()).hexdigest()
    if saved.exists():
        return saved.read_text("utf-8")
    print(f"==> {commands}", end="", file=sys.stderr)
    if all(sample_load() > BUSY_SHARE_MAX for _ in range(IDLE_WAIT_SECONDS)):
        raise Failure("the machine is not idle; stop the other programs, and rerun this command")
    measured = commit()
    result = tables(run(commands))
    if commit() != measured:
        raise Failure("the commit changed during a measurement; rerun this command")
    if DISTURBED not in result:
        replace(saved, result)
    return result


def summarize(result: str, name: str | None) -> str:
    """Returns the named summary of a measurement with all of its warnings, or the whole measurement."""
    if name is None:
        return result
    try:
        summary = [render(table) for table in SUMMARIES[name](parse(result))]
    except (LookupError, ValueError) as error:
        raise Failure(f"cannot summarize these tables as {name}: {error!r}\n{result}") from error
    return "\n\n".join(summary + re.findall(r"^Warning: .*", result, re.MULTILINE))


def replace(path: Path, text: str) -> None:
    """Writes a file, or keeps its content if the disk is full."""
    temporary = path.with_suffix(".tmp")
    temporary.write_text(text, "utf-8")
    temporary.replace(path)


def blocks(page: str) -> list[re.Match[str]]:
    found = list(BLOCK.finditer(page))
    if not found or page.count("<!--") != 2 * len(found):
        raise Failure(
            f"{PAGE} has a misplaced marker; each sh block needs an empty line, "
            "<!-- setup --> or <!-- results -->, and <!-- end -->"
        )
    if unknown := [block["summary"] for block in found if block["summary"] not in (None, *SUMMARIES)]:
        raise Failure(f"{PAGE} names unknown summaries: {', '.join(unknown)}")
    return found


def update(sample_load: Callable[[], float] = busy_share) -> None:
    FINISHED.mkdir(parents=True, exist_ok=True)
    first_commit = commit()
    setup = f"- Commit: {first_commit}\n{describe_machine()}"
    results: dict[str, str] = {}
    all_results = [setup]
    for block in blocks(PAGE.read_text("utf-8")):
        if commit() != first_commit:
            raise Failure("the commit changed during the run; rerun this command")
        if block["kind"] == "setup":
            run(block["commands"])
            results[block["head"]] = setup
        else:
            result = measure(block["commands"], setup, sample_load)
            results[block["head"]] = summarize(result, block["summary"])
            all_results.append(f"```sh\n{block['commands']}```\n\n{result}")

    # The text may have been edited in the meantime.
    page = PAGE.read_text("utf-8")
    if any(block["head"] not in results for block in blocks(page)):
        raise Failure(f"the commands of {PAGE} changed during the run; rerun this command")
    replace(ALL_RESULTS, "\n\n".join(all_results) + "\n")
    shutil.copyfile(NEW_CHART, CHART)
    replace(PAGE, BLOCK.sub(lambda block: f"{block['head']}\n{results[block['head']]}\n\n<!-- end -->", page))
    if any(DISTURBED in result for result in results.values()):
        raise Failure(f"{PAGE} now has warnings of a busy machine; rerun this command to repeat those tables")
    shutil.rmtree(FINISHED)


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    os.chdir(Path(__file__).resolve().parents[3])
    try:
        programs = ("cargo", "git", "go", "losetup", "mkfs.ext4", "strace")
        if missing := [name for name in programs if not shutil.which(name)]:
            raise Failure(f"install {', '.join(missing)}, and rerun this command")
        if os.geteuid() != 0:
            raise Failure("limiting and emulating disks requires root")
        update()
    except (Failure, OSError) as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit("interrupted; rerun this command to continue")
    print(f"Updated {PAGE}. Check its text, and the figures in README.md, against the tables in {ALL_RESULTS}.")


if __name__ == "__main__":
    main()
