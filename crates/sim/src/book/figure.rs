//! The book's figures, rendered from its traces: logs at remarks, and roles over time.

use std::fmt::Write as _;

use super::{
    chapter_named,
    replay::{Moment, Server, moments, servers_after},
};
use crate::report::trace::Failure;

/// A figure in the Learning Raft chapters.
#[derive(Clone, Copy, Debug)]
pub struct Figure {
    /// The file name, without the extension.
    pub name: &'static str,
    /// The chapter whose first run the figure shows.
    pub chapter: &'static str,
    shows: Shows,
}

#[derive(Clone, Copy, Debug)]
enum Shows {
    /// The logs of all servers at these remarks, counted from 1.
    Logs(&'static [Panel]),
    /// The servers' roles from the start to a remark.
    Time { to: usize },
}

#[derive(Clone, Copy, Debug)]
struct Panel {
    remark: usize,
    title: &'static str,
    /// Whether to mark the network partition.
    has_cut: bool,
}

const fn panel(remark: usize, title: &'static str) -> Panel {
    Panel { remark, title, has_cut: false }
}

/// All figures.
pub const FIGURES: [Figure; 5] = [
    Figure {
        name: "majority",
        chapter: "partition",
        shows: Shows::Logs(&[Panel {
            remark: 5,
            title: "Only the majority side can commit",
            has_cut: true,
        }]),
    },
    Figure { name: "random-wait", chapter: "split-vote", shows: Shows::Time { to: 6 } },
    Figure { name: "term", chapter: "election", shows: Shows::Time { to: 8 } },
    Figure {
        name: "log-cut",
        chapter: "repair",
        shows: Shows::Logs(&[
            panel(3, "Before: logs diverge after seven terms"),
            panel(5, "After: every log matches the new leader's"),
        ]),
    },
    Figure {
        name: "counting",
        chapter: "counting",
        shows: Shows::Logs(&[
            panel(4, "The last entry of term 2 is on three of five nodes"),
            panel(6, "A later leader still overwrites it"),
        ]),
    },
];

const WIDTH: u64 = 460;
/// The right edge of the server labels.
const LEFT: u64 = 56;
const CELL: u64 = 30;
const ROW: u64 = 25;
/// Stroke and fill colors, by term.
const TERMS: [(&str, &str); 6] = [
    ("#0b7285", "#e3f4f6"),
    ("#2f6fd0", "#e7effb"),
    ("#2b8a3e", "#e6f4e8"),
    ("#b3540a", "#fbeee2"),
    ("#a8327a", "#f9e7f1"),
    ("#5f6b00", "#f1f2dc"),
];
const STYLE: &str = "text{font:13px system-ui,sans-serif;fill:#1c2126}.b{font-weight:600}\
                     .q{fill:#5d6873}.m{text-anchor:middle}.e{text-anchor:end}";

impl Figure {
    /// Runs the chapter and renders the figure as SVG.
    ///
    /// # Errors
    ///
    /// See [`Chapter::play`](super::Chapter::play).
    pub fn draw(&self) -> Result<String, Failure> {
        let traces = chapter_named(self.chapter).map_or(Ok(Vec::new()), |it| it.traces())?;
        let trace = traces.first().map_or("", String::as_str);
        let moments = moments(trace);
        let mut drawing = Drawing::default();
        match self.shows {
            Shows::Logs(panels) => {
                for panel in panels {
                    if let Some(moment) = moments.get(panel.remark - 1) {
                        drawing.logs(panel, moment);
                    }
                }
            }
            Shows::Time { to } => {
                drawing.time(trace, moments.get(to - 1).map_or(0, |moment| moment.at));
            }
        }
        Ok(drawing.finish())
    }
}

#[derive(Debug, Default)]
struct Drawing {
    body: String,
    /// The vertical position of the next element.
    y: u64,
}

impl Drawing {
    fn push(&mut self, what: std::fmt::Arguments<'_>) {
        self.body.write_fmt(what).expect("writing to a String cannot fail");
        self.body.push('\n');
    }

    fn text(&mut self, x: u64, y: u64, class: &str, text: &str) {
        self.push(format_args!("<text x=\"{x}\" y=\"{y}\" class=\"{class}\">{text}</text>"));
    }

    /// Draws a line. `more` contains additional SVG attributes.
    fn line(&mut self, [x1, y1, x2, y2]: [u64; 4], colour: &str, width: u64, more: &str) {
        self.push(format_args!(
            "<path d=\"M{x1} {y1}L{x2} {y2}\" stroke=\"{colour}\" stroke-width=\"{width}\"{more}/>"
        ));
    }

    fn logs(&mut self, panel: &Panel, moment: &Moment) {
        self.text(12, self.y + 24, "b", panel.title);
        self.y += 36;
        let leader = moment.leader();
        let mut before = None;
        for (&id, server) in &moment.servers {
            if panel.has_cut && before.is_some_and(|before| moment.cut.contains(&(before, id))) {
                let y = self.y + 8;
                self.line([8, y, WIDTH - 8, y], "#c02626", 2, " stroke-dasharray=\"3 5\"");
                self.y += 16;
            }
            before = Some(id);
            self.log(id, server, leader == Some(id));
        }
    }

    fn log(&mut self, id: u64, server: &Server, leads: bool) {
        let y = self.y;
        let mark = if !server.is_up {
            " ✕"
        } else if leads {
            " ★"
        } else {
            ""
        };
        self.text(12, y + 16, if leads { "b" } else { "" }, &format!("n{id}{mark}"));
        for (at, &term) in (0..).zip(&server.log) {
            let (x, (ink, _)) = (LEFT + at * CELL, colours(term));
            let is_committed = at < server.commit;
            let fill = if is_committed { ink } else { "none" };
            self.push(format_args!(
                "<rect x=\"{x}\" y=\"{y}\" width=\"{}\" height=\"21\" rx=\"3\" fill=\"{fill}\" stroke=\"{ink}\"/>",
                CELL - 3
            ));
            let ink = if is_committed { "#fff" } else { ink };
            self.push(format_args!(
                "<text x=\"{}\" y=\"{}\" class=\"m\" style=\"fill:{ink}\">{term}</text>",
                x + CELL / 2 - 1,
                y + 15
            ));
        }
        self.y += ROW;
    }

    /// Draws a timeline with one row per server.
    fn time(&mut self, trace: &str, end: u64) {
        let scale = |at: u64| LEFT + at.min(end) * (WIDTH - 12 - LEFT) / end.max(1);
        let mut rows: Vec<(u64, Vec<(u64, Server)>)> = Vec::new();
        for (at, id, server) in servers_after(trace) {
            let row = match rows.iter().position(|row| row.0 == id) {
                Some(row) => row,
                None => {
                    rows.push((id, Vec::new()));
                    rows.len() - 1
                }
            };
            rows[row].1.push((scale(at), server));
        }
        rows.sort_by_key(|row| row.0);
        self.y = 14;
        for (id, spans) in rows {
            self.text(12, self.y + 25, "b", &format!("n{id}"));
            let ends = spans.iter().skip(1).map(|span| span.0).chain([WIDTH - 12]);
            for ((begins, server), ends) in spans.iter().zip(ends) {
                if *begins < ends {
                    self.span(*begins, ends, server);
                }
            }
            self.y += 40;
        }
        let seconds =
            |nanos: u64| format!("{}.{} s", nanos / 1_000_000_000, nanos / 100_000_000 % 10);
        self.text(LEFT, self.y + 14, "q", &seconds(0));
        self.text(WIDTH - 12, self.y + 14, "q e", &seconds(end));
        self.y += 18;
    }

    fn span(&mut self, begins: u64, ends: u64, server: &Server) {
        let (ink, band) = colours(server.term);
        let (top, middle) = (self.y, self.y + 25);
        let line = [begins, middle, ends, middle];
        if !server.is_up {
            self.line(line, "#8a949e", 1, " stroke-dasharray=\"1 5\"");
            self.text(begins, middle + 4, "m", "✕");
            return;
        }
        if 0 < server.term {
            let width = ends - begins;
            self.push(format_args!(
                "<rect x=\"{begins}\" y=\"{top}\" width=\"{width}\" height=\"36\" fill=\"{band}\"/>"
            ));
        }
        let words = match server.role.as_str() {
            "leader" => {
                self.line(line, ink, 7, "");
                format!("★ term {}", server.term)
            }
            "candidate" => {
                self.line(line, ink, 3, " stroke-dasharray=\"7 4\"");
                "candidate".to_owned()
            }
            _ => {
                self.line(line, "#5d6873", 1, "");
                return;
            }
        };
        // Short intervals have no room for a label.
        if 50 < ends - begins {
            self.text(begins + 3, top + 14, "", &words);
        }
    }

    fn finish(self) -> String {
        let height = self.y + 10;
        format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" \
             width=\"{WIDTH}\" height=\"{height}\">\n<style>{STYLE}</style>\n\
             <rect width=\"{WIDTH}\" height=\"{height}\" rx=\"6\" fill=\"#fdfdfc\"/>\n{}</svg>\n",
            self.body
        )
    }
}

fn colours(term: u64) -> (&'static str, &'static str) {
    let at = usize::try_from(term).unwrap_or_default() % TERMS.len();
    TERMS[at]
}
