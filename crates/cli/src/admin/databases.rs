//! `admin export`, `admin compare` and `admin repair`.

use std::{io, path::Path};

use kontiki_http::operator::{ComparisonReport, DifferenceReport};
use serde_json::json;

use super::{nodes::Nodes, printer::Printer, save::PartialFile};
use crate::{failure::Failure, output::visible};

const REPAIR_ADVICE: &str = "A copy that differs from a majority is replaced automatically, once per \
    run. Otherwise, make a member\nwith the right copy the leader, and run `kontiki admin repair` for \
    each wrong one.";

pub(super) async fn export(
    nodes: &Nodes,
    path: &Path,
    member: Option<u64>,
    out: &mut Printer<'_>,
) -> Result<(), Failure> {
    const OPERATION: &str = "export the database";
    check_unused(path)?;
    let mut partial = PartialFile::create(path)?;
    let mut download = match member {
        Some(id) => nodes.on_member(OPERATION, id, async |node, _| node.export().await).await?,
        None => nodes.on_sound_copy(OPERATION, async |node| node.export().await).await?,
    };
    partial.receive(&mut download).await?;
    check_unused(path)?;
    partial.publish()?;
    let version = download.version();
    let schema =
        version.map(|version| format!(", at schema version {version}")).unwrap_or_default();
    let text = format!("Exported the database to {}{schema}.", path.display());
    out.result(&json!({ "file": path.to_string_lossy(), "version": version }), &text)
}

/// The path may be that of a database in use. SQLite would also apply an old log to the new file.
fn check_unused(path: &Path) -> Result<(), Failure> {
    for suffix in ["", "-wal", "-journal"] {
        let mut name = path.as_os_str().to_owned();
        name.push(suffix);
        if Path::new(&name).exists() {
            let name = name.display();
            return Err(Failure::new(format!("{name} already exists; export to a new path")));
        }
    }
    Ok(())
}

pub(super) async fn compare(nodes: &Nodes, out: &mut Printer<'_>) -> Result<(), Failure> {
    let report = nodes.on_any("compare the databases", async |node| node.compare().await).await?;
    out.print(&report, |out| write_comparison(&report, out))?;
    if report.is_equal {
        return Ok(());
    }
    // A cluster that was scaled down may lack its learners for good.
    let survey = nodes.survey().await?;
    let are_voters_equal = report.differences.is_empty()
        && report.missing.keys().all(|member| survey.is_learner(*member));
    if are_voters_equal { Ok(()) } else { Err(Failure::reported()) }
}

fn write_comparison(report: &ComparisonReport, out: &mut Printer<'_>) -> io::Result<()> {
    if report.is_equal {
        return out.line(&format!("All copies are equal at index {}.", report.index));
    }
    let different = report.differences.iter().map(|found| (found.member, describe(found)));
    let missing = (report.missing.iter())
        .map(|(member, reason)| (*member, format!("was not compared: {}", visible(reason))));
    let rows: Vec<_> =
        different.chain(missing).map(|(member, text)| [format!("n{member}"), text]).collect();
    out.table(["ID", "RESULT"], &rows)?;
    if report.differences.is_empty() {
        return out.line(&format!("\nNo difference was found at index {}.", report.index));
    }
    out.line(&format!("\nThe copies differ at index {}.\n{REPAIR_ADVICE}", report.index))
}

/// The text follows the name of the member.
pub(super) fn describe(difference: &DifferenceReport) -> String {
    let part = if difference.is_in_schema { "schema" } else { "rows" };
    format!("differs in the {part} of the table {}", visible(&difference.table))
}

pub(super) async fn repair(
    nodes: &Nodes,
    member: u64,
    out: &mut Printer<'_>,
) -> Result<(), Failure> {
    let operation = format!("repair n{member}");
    nodes.on_member(&operation, member, async |node, report| node.repair(report).await).await?;
    let text =
        format!("Replaced the database of n{member}. Check it with `kontiki admin compare`.");
    out.result(&json!({ "repaired": member }), &text)
}
