"""Updates a small page in a temporary repository."""

import contextlib
import io
import tempfile
import unittest
from pathlib import Path

from update import CHART, NEW_CHART, PAGE, Failure, blocks, run, update

MANUAL = Path(__file__).resolve().parents[3] / PAGE
COMMIT = "git -c user.name=test -c user.email=test@localhost commit -qam change"
CHANGE = f"echo >>source; {COMMIT}"
# Reports how often it has run.
COUNT = 'echo >>runs; echo progress; echo "| run $(wc -l <runs) |"'


def block(commands, kind="results", result="| old |"):
    return f"Text.\n\n```sh\n{commands}\n```\n\n<!-- {kind} -->\n\n{result}\n\n<!-- end -->\n\n"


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
