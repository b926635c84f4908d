//! Charts of benchmark results, as SVG and as text: latency over time, and its distribution.

use std::fmt::Write as _;

use super::{
    tally::{Tally, as_f64, millis},
    timeline::Point,
};

/// The plotted quantiles and their labels.
const QUANTILES: [(f64, &str); 6] =
    [(0.0, "min"), (0.5, "p50"), (0.9, "p90"), (0.99, "p99"), (0.999, "p99.9"), (1.0, "max")];

/// The axis ticks within one decade.
const STEPS: [u64; 3] = [1, 2, 5];

/// A logarithmic axis between two ticks, in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Scale {
    low: u64,
    high: u64,
}

impl Scale {
    /// The smallest scale that covers all `values`.
    fn of(values: impl Iterator<Item = u64> + Clone) -> Self {
        let (low, high) = (values.clone().min().unwrap_or(1), values.max().unwrap_or(1));
        let all = Self::steps();
        let low = all.clone().take_while(|step| *step <= low.max(1)).last().unwrap_or(1);
        let high = all.clone().find(|step| high <= *step && low < *step).unwrap_or(u64::MAX);
        Self { low, high }
    }

    fn steps() -> impl Iterator<Item = u64> + Clone {
        (0..12).flat_map(|power| STEPS.iter().map(move |step| step * 10_u64.pow(power)))
    }

    /// The ticks within the scale.
    fn marks(self) -> impl Iterator<Item = u64> {
        Self::steps().filter(move |step| (self.low..=self.high).contains(step))
    }

    /// The relative position of a value: 0 at the lower end and 1 at the upper end.
    fn place(self, micros: u64) -> f64 {
        let (low, high) = (as_f64(self.low).ln(), as_f64(self.high).ln());
        ((as_f64(micros.max(1)).ln() - low) / (high - low)).clamp(0.0, 1.0)
    }
}

/// The label of a tick.
fn mark(micros: u64) -> String {
    match micros {
        0..1_000 => format!("{micros} µs"),
        1_000..1_000_000 => format!("{} ms", micros / 1_000),
        _ => format!("{} s", micros / 1_000_000),
    }
}

// ------------------------------------------------------------------------------ terminal

const COLUMNS: usize = 60;
const ROWS: usize = 8;

/// Plots latency over time for the terminal. The result is empty if there are too few points.
pub(super) fn text(tally: &Tally) -> String {
    let points = tally.timeline().points(COLUMNS);
    let known = points.iter().flatten();
    if known.clone().count() < 2 {
        return String::new();
    }
    let scale = Scale::of(known.flat_map(|point| [point.p50, point.max]));
    let row_of = |micros| {
        // Rows are counted from the top.
        let from_below = scale.place(micros) * as_f64(count(ROWS) - 1);
        (0..ROWS).rev().find(|row| from_below <= as_f64(count(ROWS - 1 - row)) + 0.5).unwrap_or(0)
    };
    let mut rows = [[' '; COLUMNS]; ROWS];
    for (column, point) in points.iter().enumerate() {
        let Some(point) = point else { continue };
        rows[row_of(point.max)][column] = '·';
        let (top, bottom) = (row_of(point.p99), row_of(point.p50));
        rows[top..bottom].iter_mut().for_each(|row| row[column] = '│');
        rows[bottom][column] = '█';
    }
    let mut text = String::new();
    for (row, cells) in rows.iter().enumerate() {
        let label = match row {
            0 => mark(scale.high),
            _ if row == ROWS - 1 => mark(scale.low),
            _ => String::new(),
        };
        let cells: String = cells.iter().collect();
        writeln!(text, "{label:>12} ┤{}", cells.trim_end())
            .expect("writing to a String cannot fail");
    }
    let seconds = format!("{:.1} s", tally.seconds());
    let width = points.len().saturating_sub(1);
    writeln!(text, "{:>12} └0{seconds:>width$}   █ p50  │ up to p99  · max", "")
        .expect("writing to a String cannot fail");
    text
}

fn count(number: usize) -> u64 {
    u64::try_from(number).unwrap_or(u64::MAX)
}

// ----------------------------------------------------------------------------------- SVG

const WIDTH: f64 = 960.0;
const PANEL: f64 = 230.0;
const HEAD: f64 = 44.0;
/// The bounds of the plots within a panel.
const TOP: f64 = 34.0;
const BOTTOM: f64 = 196.0;
const LEFT: f64 = 64.0;
const MIDDLE: f64 = 620.0;
const RIGHT: f64 = 690.0;

const STYLE: &str = "\
svg { background: #fdfdfc; color: #1c2126; font: 13px system-ui, sans-serif; font-variant-numeric: tabular-nums }
text { fill: currentColor } .quiet { fill: #5d6873 } .rule { stroke: #d9dde1 }
.band { fill: #2f6fd0; opacity: .22 } .line { fill: none; stroke: #2f6fd0; stroke-width: 1.8; stroke-linejoin: round }
.max { fill: none; stroke: #b3540a; stroke-width: 3; stroke-linecap: round }
@media (prefers-color-scheme: dark) {
svg { background: #14181c; color: #e4e8eb } .quiet { fill: #9aa6b1 } .rule { stroke: #2e363d }
.band { fill: #7fb0ff } .line { stroke: #7fb0ff } .max { stroke: #f5a15c } }
";

/// Renders an SVG file with one panel per measurement.
pub(super) fn svg(title: &str, measured: &[(&str, &Tally)]) -> String {
    let height = HEAD + PANEL * as_f64(count(measured.len()));
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" \
         width=\"{WIDTH}\" height=\"{height}\" role=\"img\" aria-label=\"{0}\">\n\
         <style>\n{STYLE}</style>\n\
         <text x=\"14\" y=\"26\" font-size=\"16\" font-weight=\"600\">{0}</text>\n",
        escaped(title)
    );
    for (place, (name, tally)) in measured.iter().enumerate() {
        let top = HEAD + PANEL * as_f64(count(place));
        svg.push_str(&format!("<g transform=\"translate(0 {top})\">\n"));
        panel(&mut svg, name, tally);
        svg.push_str("</g>\n");
    }
    svg.push_str("</svg>\n");
    svg
}

fn panel(svg: &mut String, name: &str, tally: &Tally) {
    let points = tally.timeline().points(usize::MAX);
    let quantiles = QUANTILES.map(|(quantile, name)| (name, tally.at(quantile)));
    let known = points.iter().flatten().flat_map(|point| [point.p50, point.max]);
    let scale = Scale::of(known.chain(quantiles.map(|(_, micros)| micros)));
    let y = |micros| BOTTOM - scale.place(micros) * (BOTTOM - TOP);
    let seconds = tally.seconds().max(1e-9);
    let mut put = |text: String| {
        svg.push_str(&text);
        svg.push('\n');
    };
    let rate = format!("{} operations, {:.0} per second", tally.measured(), tally.rate());
    put(format!("<text x=\"14\" y=\"18\" font-weight=\"600\">{}</text>", escaped(name)));
    put(format!("<text x=\"{LEFT}\" y=\"18\" class=\"quiet\" dx=\"40\">{rate}</text>"));
    put(format!("<text x=\"{RIGHT}\" y=\"18\" class=\"quiet\">percentiles</text>"));
    for step in scale.marks() {
        let y = y(step);
        put(format!(
            "<path class=\"rule\" d=\"M{LEFT} {y:.1}H{MIDDLE}M{RIGHT} {y:.1}H{}\"/>",
            WIDTH - 20.0
        ));
        let label = mark(step);
        put(format!(
            "<text x=\"{}\" y=\"{:.1}\" text-anchor=\"end\" class=\"quiet\">{label}</text>",
            LEFT - 8.0,
            y + 4.0
        ));
    }
    over_time(&mut put, &points, &y, |at| LEFT + at / seconds * (MIDDLE - LEFT));
    put(format!("<text x=\"{LEFT}\" y=\"{}\" class=\"quiet\">0 s</text>", BOTTOM + 18.0));
    put(format!(
        "<text x=\"{MIDDLE}\" y=\"{}\" text-anchor=\"end\" class=\"quiet\">{seconds:.1} s</text>",
        BOTTOM + 18.0
    ));
    put(format!(
        "<text x=\"{}\" y=\"{}\" text-anchor=\"middle\" class=\"quiet\">line: p50, band: up to \
         p99, dots: max</text>",
        f64::midpoint(LEFT, MIDDLE),
        BOTTOM + 18.0
    ));
    percentiles(&mut put, &quantiles, &y);
}

/// Plots the median as a line, the range up to p99 as a band, and the maximum as dots. An interval
/// without completed operations leaves a gap.
fn over_time(
    put: &mut impl FnMut(String),
    points: &[Option<Point>],
    y: &impl Fn(u64) -> f64,
    x: impl Fn(f64) -> f64,
) {
    for part in points.split(Option::is_none).filter(|part| !part.is_empty()) {
        let known = || part.iter().flatten();
        let above = known().map(|point| format!("{:.1} {:.1}", x(point.at), y(point.p99)));
        let below = known().rev().map(|point| format!("{:.1} {:.1}", x(point.at), y(point.p50)));
        let band: Vec<String> = above.chain(below).collect();
        put(format!("<path class=\"band\" d=\"M{}Z\"/>", band.join("L")));
        let median: Vec<String> =
            known().map(|point| format!("{:.1} {:.1}", x(point.at), y(point.p50))).collect();
        put(format!("<path class=\"line\" d=\"M{}\"/>", median.join("L")));
    }
    let dots = points.iter().flatten();
    let dots: String =
        dots.map(|point| format!("M{:.1} {:.1}h0", x(point.at), y(point.max))).collect();
    put(format!("<path class=\"max\" d=\"{dots}\"/>"));
}

fn percentiles(put: &mut impl FnMut(String), quantiles: &[(&str, u64)], y: &impl Fn(u64) -> f64) {
    let step = (WIDTH - 50.0 - RIGHT) / as_f64(count(quantiles.len() - 1).max(1));
    let places =
        || quantiles.iter().zip(0_u32..).map(|(it, at)| (it, RIGHT + 14.0 + f64::from(at) * step));
    let line: Vec<String> =
        places().map(|((_, micros), x)| format!("{x:.1} {:.1}", y(*micros))).collect();
    put(format!("<path class=\"line\" d=\"M{}\"/>", line.join("L")));
    for ((name, micros), x) in places() {
        put(format!(
            "<circle cx=\"{x:.1}\" cy=\"{:.1}\" r=\"3\" fill=\"#2f6fd0\"><title>{name}: {} ms</title></circle>",
            y(*micros),
            millis(*micros)
        ));
        put(format!(
            "<text x=\"{x:.1}\" y=\"{:.1}\" text-anchor=\"middle\" font-size=\"11\">{}</text>",
            y(*micros) - 8.0,
            short(*micros)
        ));
        put(format!(
            "<text x=\"{x:.1}\" y=\"{}\" text-anchor=\"middle\" font-size=\"11\" class=\"quiet\">{name}</text>",
            BOTTOM + 18.0
        ));
    }
}

/// Formats a latency in milliseconds, with about three digits.
fn short(micros: u64) -> String {
    let millis = as_f64(micros) / 1_000.0;
    match micros {
        0..10_000 => format!("{millis:.2}"),
        10_000..100_000 => format!("{millis:.1}"),
        _ => format!("{millis:.0}"),
    }
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('"', "&quot;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scale_covers_all_values_and_ends_at_ticks() {
        let scale = Scale::of([130, 7_400].into_iter());
        assert_eq!(scale, Scale { low: 100, high: 10_000 });
        assert_eq!(scale.marks().collect::<Vec<_>>(), [100, 200, 500, 1_000, 2_000, 5_000, 10_000]);
        assert!((scale.place(1_000) - 0.5).abs() < 1e-9);
        // A single value, or none, also has a scale.
        assert_eq!(Scale::of([1_000].into_iter()), Scale { low: 1_000, high: 2_000 });
        assert_eq!(Scale::of([].into_iter()), Scale { low: 1, high: 2 });
        assert_eq!([100, 5_000, 2_000_000].map(mark), ["100 µs", "5 ms", "2 s"]);
    }

    #[test]
    fn a_stall_appears_in_both_charts() {
        let tally = Tally::of_latencies((0..100).map(|at| if at == 50 { 80_000 } else { 1_000 }));
        let text = text(&tally);
        assert!(text.lines().next().unwrap().contains('│'), "{text}");
        assert!(text.contains("100 ms ┤") && text.contains("1 ms ┤"), "{text}");
        let svg = svg("a < b", &[("put", &tally)]);
        assert!(svg.contains("a &lt; b") && svg.contains("p99.9: 80."), "{svg}");
        assert!(svg.starts_with("<svg ") && svg.ends_with("</svg>\n"));
    }
}
