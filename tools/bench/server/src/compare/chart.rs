//! Renders the throughput of a comparison as an SVG bar chart.
//!
//! Throughput differs by orders of magnitude between workloads, so each pair of bars is scaled to
//! its baseline. The chart has its own background, because a page's theme can differ from the
//! color scheme that the browser reports to an image.

use super::summary::{Row, Summary, grouped};

const WIDTH: f64 = 760.0;
const TOP: f64 = 72.0;
const ROW_HEIGHT: f64 = 44.0;
const BAR_LEFT: f64 = 170.0;
const BAR_HEIGHT: f64 = 15.0;
const BAR_LENGTH_MAX: f64 = 420.0;

const STYLE: &str = "<style>
text { font: 13px system-ui, sans-serif; fill: #1f2328 }
.bold { font-weight: 600 } .note { font-size: 12px; fill: #59636e } line { stroke: #1f2328 }
.page { fill: #ffffff } .side0 { fill: #2f81f7 } .side1 { fill: #9ba3ad }
@media (prefers-color-scheme: dark) {
  text { fill: #f0f6fc } .note { fill: #b1bac4 } line { stroke: #f0f6fc }
  .page { fill: #0d1117 } .side1 { fill: #656c76 }
}
</style>";

pub(super) fn render(names: [&str; 2], rows: &[Row]) -> String {
    let height = TOP + ROW_HEIGHT * rows.len() as f64 + 4.0;
    let title = format!("Throughput relative to {}", names[1]);
    let mut svg = vec![
        format!(r#"<svg xmlns="http://www.w3.org/2000/svg" role="img" width="{WIDTH}""#),
        format!(r#"  height="{height}" viewBox="0 0 {WIDTH} {height}">"#),
        format!("<title>{title}</title>\n{STYLE}"),
        r#"<rect class="page" width="100%" height="100%" rx="6"/>"#.into(),
        text(16.0, 28.0, "bold", "start", &title),
        text(16.0, 47.0, "note", "start", "Medians; lines span the slowest to the fastest round"),
    ];
    for (side, x) in [WIDTH - 190.0, WIDTH - 100.0].into_iter().enumerate() {
        svg.push(bar(side, x, 16.0, BAR_HEIGHT));
        svg.push(text(x + BAR_HEIGHT + 6.0, 28.0, "", "start", names[side]));
    }
    let unit = |row: &Row| row.sides[1].median.max(1.0);
    let extents = rows.iter().flat_map(|row| row.sides.each_ref().map(|it| it.max / unit(row)));
    let scale = BAR_LENGTH_MAX / extents.fold(1.0, f64::max);
    for (number, row) in rows.iter().enumerate() {
        let top = TOP + ROW_HEIGHT * number as f64;
        svg.push(text(BAR_LEFT - 10.0, top + 20.0, "", "end", row.name));
        svg.push(text(WIDTH - 16.0, top + 20.0, "bold", "end", &row.ratio()));
        for (side, summary) in row.sides.iter().enumerate() {
            let y = top + (BAR_HEIGHT + 2.0) * side as f64;
            svg.extend(labeled_bar(side, y, summary, scale / unit(row)));
        }
    }
    svg.join("\n") + "\n</svg>\n"
}

fn labeled_bar(side: usize, y: f64, summary: &Summary, scale: f64) -> [String; 3] {
    let [min, max] = [summary.min, summary.max].map(|value| BAR_LEFT + value * scale);
    let middle = y + BAR_HEIGHT / 2.0;
    [
        bar(side, BAR_LEFT, y, summary.median * scale),
        format!(r#"<line x1="{min:.1}" x2="{max:.1}" y1="{middle}" y2="{middle}"/>"#),
        text(max + 6.0, y + 12.0, "note", "start", &format!("{}/s", grouped(summary.median))),
    ]
}

fn bar(side: usize, x: f64, y: f64, width: f64) -> String {
    format!(
        r#"<rect class="side{side}" x="{x}" y="{y}" width="{width:.1}" height="{BAR_HEIGHT}"/>"#
    )
}

fn text(x: f64, y: f64, class: &str, anchor: &str, content: &str) -> String {
    format!(r#"<text class="{class}" x="{x:.1}" y="{y}" text-anchor="{anchor}">{content}</text>"#)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bar_lengths(medians: &[[f64; 2]]) -> Vec<f64> {
        let side = |median| Summary { median, min: median, max: median, ..Summary::default() };
        let rows: Vec<_> =
            medians.iter().map(|it| Row { name: "put", sides: it.map(side) }).collect();
        let svg = render(["Kontiki", "etcd"], &rows);
        let bars = svg.lines().filter(|it| it.starts_with("<rect class=\"side")).skip(2);
        bars.map(|it| it.split('"').nth(7).unwrap().parse().unwrap()).collect()
    }

    #[test]
    fn bars_are_scaled_to_their_baseline() {
        assert_eq!(bar_lengths(&[[40.0, 10.0], [6000.0, 3000.0]]), [420.0, 105.0, 210.0, 105.0]);
    }

    #[test]
    fn a_baseline_without_operations_has_an_empty_bar() {
        assert_eq!(bar_lengths(&[[40.0, 0.0]]), [420.0, 0.0]);
    }
}
