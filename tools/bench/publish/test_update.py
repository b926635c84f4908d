"""Updates a small page in a temporary repository."""

import contextlib
import io
import tempfile
import unittest
from pathlib import Path

from summaries import SUMMARIES, parse
from update import (
    ALL_RESULTS,
    CHART,
    NEW_CHART,
    PAGE,
    Failure,
    blocks,
    run,
    summarize,
    update,
)

MANUAL = Path(__file__).resolve().parents[3] / PAGE
COMMIT = "git -c user.name=test -c user.email=test@localhost commit -qam change"
CHANGE = f"echo >>source; {COMMIT}"
# Reports how often it has run.
COUNT = 'echo >>runs; echo progress; echo "| run $(wc -l <runs) |"'


def block(commands, kind="results", result="| old |"):
    return f"Text.\n\n```sh\n{commands}\n```\n\n<!-- {kind} -->\n\n{result}\n\n<!-- end -->\n\n"


def table(header, *rows):
    lines = [header, "|".join("---" for _ in header.split("|")), *rows]
    return "".join(f"| {line.replace('|', ' | ')} |\n" for line in lines) + "\n"


def idle():
    return 0.0


class Update(unittest.TestCase):
    def setUp(self):
        self.enterContext(contextlib.chdir(self.enterContext(tempfile.TemporaryDirectory())))
        self.enterContext(contextlib.redirect_stderr(io.StringIO()))
        for path in PAGE, CHART, NEW_CHART, Path("source"):
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(str(path))
        run(f"git init -q -b main; git add docs source; {COMMIT}")

    def assert_refused(self, page, message, load=idle):
        PAGE.write_text(page)
        with self.assertRaisesRegex(Failure, message):
            update(load)
        self.assertEqual(PAGE.read_text(), page)
        self.assertEqual(CHART.read_text(), str(CHART))

    def test_each_run_replaces_only_the_results(self):
        PAGE.write_text("```sh\nfalse\n```\n\n" + block(COUNT))
        for result in "| run 1 |", "| run 2 |":
            update(idle)
            self.assertEqual(PAGE.read_text(), "```sh\nfalse\n```\n\n" + block(COUNT, result=result))
        self.assertEqual(CHART.read_text(), str(NEW_CHART))

    def test_the_commit_and_warnings_are_published(self):
        PAGE.write_text(block("touch built", "setup") + block(f"ls built; {COUNT}; echo Warning: lost"))
        update(idle)
        self.assertIn(run("git rev-parse HEAD")[:8], PAGE.read_text())
        self.assertIn("| run 1 |\n\nWarning: lost\n", PAGE.read_text())

    def test_a_rerun_keeps_only_the_measurements_of_its_commit(self):
        page = block(COUNT) + block("test -e ready; echo '| last |'")
        self.assert_refused(page, "status 1")
        run(CHANGE)
        self.assert_refused(page, "status 1")
        Path("ready").touch()
        update(idle)
        self.assertIn("| run 2 |", PAGE.read_text())

    def test_a_rerun_repeats_only_a_disturbed_measurement(self):
        disturbed = "echo '| last |'; test -e quiet || echo Warning: other programs"
        PAGE.write_text(block(COUNT) + block(disturbed))
        with self.assertRaisesRegex(Failure, "busy machine"):
            update(idle)
        run(f"touch quiet; {COMMIT}")
        update(idle)
        self.assertEqual(PAGE.read_text(), block(COUNT, result="| run 1 |") + block(disturbed, result="| last |"))

    def test_unusable_results_are_refused(self):
        self.assert_refused(block(COUNT), "not idle", load=lambda: 0.5)
        self.assert_refused(block(f"{COUNT}; echo Skipped backup"), "incomplete")
        self.assert_refused(block("true"), "no table")
        self.assert_refused(block(f"{COUNT}; {CHANGE}"), "commit changed")
        self.assert_refused(block(CHANGE, "setup") + block(COUNT), "commit changed")
        self.assert_refused(block(f"{COUNT}; echo >source"), "commit or stash")

    def test_the_page_gets_a_summary_with_all_warnings(self):
        Path("output").write_text(table("Callers|System|Writes/s", "1|a|10", "1|b|20") + "Warning: lost\n")
        PAGE.write_text(block("cat output", "results: database-writes"))
        update(idle)
        summary = "| Callers | a | b |\n| ---: | ---: | ---: |\n| 1 | 10 | 20 |\n\nWarning: lost"
        self.assertEqual(PAGE.read_text(), block("cat output", "results: database-writes", summary))
        self.assertIn("| 1 | b | 20 |", ALL_RESULTS.read_text())

    def test_an_impossible_summary_is_refused(self):
        self.assert_refused(block(COUNT) + block(COUNT, "results: typo"), "unknown summaries: typo")
        self.assertFalse(Path("runs").exists())
        Path("output").write_text(table("Renamed", "1"))
        self.assert_refused(block("cat output", "results: database-writes"), "cannot summarize")

    def test_a_missing_marker_loses_no_text(self):
        self.assert_refused(block(COUNT).replace("<!-- end -->", "") + block(COUNT), "misplaced")

    def test_an_edit_during_the_run_is_kept(self):
        PAGE.write_text(block(f"{COUNT}; echo Edited. >>{PAGE}"))
        update(idle)
        self.assertTrue(PAGE.read_text().endswith("Edited.\n"))

    def test_the_manual_builds_first_and_draws_the_chart_once(self):
        found = blocks(MANUAL.read_text("utf-8"))
        self.assertEqual(found[0]["kind"], "setup")
        self.assertEqual(sum(f"--out {NEW_CHART.parent}" in block["commands"] for block in found), 1)

    def test_the_manual_uses_every_summary(self):
        used = {block["summary"] for block in blocks(MANUAL.read_text("utf-8"))}
        self.assertEqual(used - {None}, set(SUMMARIES))


class Summaries(unittest.TestCase):
    def rows(self, name, output):
        (summary,) = parse(summarize(output.strip(), name))
        return ["|".join(row.values()) for row in summary]

    def test_throughput_has_the_latency_of_the_same_workload(self):
        rates = table("Workload|Kontiki ops/s|etcd ops/s|Ratio", "get|4|2|2×", "put|3|1|3×")
        header = "Workload|Kontiki p50 / p99 / p99.9, ms|etcd p50 / p99 / p99.9, ms"
        latencies = table(header, "put|1 / 2 / 3|4 / 5 / 6", "get|7 / 8 / 9|10 / 11 / 12")
        expected = ["get|4|2|2×|7 / 8 / 9|10 / 11 / 12", "put|3|1|3×|1 / 2 / 3|4 / 5 / 6"]
        self.assertEqual(self.rows("throughput", rates + latencies), expected)

    def test_durable_figures_are_in_the_order_that_the_page_states(self):
        header = "Environment|Bytes|Load|Library|Commands/s|p50, µs|p99, µs|CPU, µs|Ratio|Ratio to bare"
        rows = [
            "raft-rs|4|0|0|0|1.33|1.00",
            "raft-rs-engine|3|6|9|12|1.00|0.75",
            "kontiki|1|4|7|10|0.33|0.25",
            "openraft-raft-log|2|5|8|11|0.67|0.50",
        ]
        runs = ["slow-disks|8|1", "injected|8|1", "injected|8|10/s"]
        output = table(header, *(f"{workload}|{row}" for workload in runs for row in rows))
        expected = [f"{workload}|0.33|1 / 2 / 3|4 / 5 / 6|7 / 8 / 9|10 / 11 / 12" for workload in runs]
        self.assertEqual(self.rows("durable", output), expected)

    def test_a_comparison_with_a_release_keeps_the_median_and_the_ratio(self):
        output = table("Workload|This tree|Release|Ratio", "old|4 (3 to 5)|8 (7 to 9)|0.50", "new|2 (1 to 3)||")
        self.assertEqual(self.rows("against-release", output), ["old|4|0.50", "new|2|"])

    def test_the_worst_snapshot_is_found_across_units(self):
        header = "Snapshot|Duration|Writes|Longest write|Resident memory, MB"
        output = table(header, "blocking|900ms|910|2.0ms|996", "blocking|1.2s|2400|800.5µs|1054")
        self.assertEqual(self.rows("large-states", output), ["blocking|1.2s|2.0ms|1054|1000"])

    def test_failed_commands_are_not_hidden(self):
        header = "Callers|Library|Commands/s|CPU, µs|Errors|Ratio"
        self.assertEqual(self.rows("in-memory", table(header, "1|a|5|7|0|1.00")), ["a|5 (1.00), 7 µs"])
        with self.assertRaisesRegex(Failure, "commands failed"):
            self.rows("in-memory", table(header, "1|a|5|7|2|1.00"))
