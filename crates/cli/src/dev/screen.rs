//! The output of `kontiki dev`. A terminal shows a live table below the messages. Otherwise, each
//! change is printed as one line.

use std::{collections::BTreeMap, fmt::Write as _, io};

use console::{Alignment, Term};

use super::{
    cluster::{Cluster, Server, program_name},
    watch::{State, View},
};

pub(super) struct Screen {
    stdout: Term,
    is_terminal: bool,
    /// The table that is currently displayed.
    drawn: String,
    /// The previous view of each server, by name.
    last: BTreeMap<String, View>,
    /// The flag with which subcommands find this cluster.
    data_dir_flag: String,
    /// The URL of the web UI.
    page: Option<String>,
    has_suggested: bool,
}

impl Screen {
    /// `data_dir_flag` is added to the suggested commands. `page` is the URL of the web UI.
    pub(super) fn new(data_dir_flag: String, page: Option<String>) -> Self {
        let stdout = Term::stdout();
        Self {
            is_terminal: stdout.features().is_attended(),
            stdout,
            drawn: String::new(),
            last: BTreeMap::new(),
            data_dir_flag,
            page,
            has_suggested: false,
        }
    }

    /// Prints a permanent message above the table.
    pub(super) fn print_line(&mut self, text: &str) -> io::Result<()> {
        let drawn = std::mem::take(&mut self.drawn);
        self.erase(&drawn)?;
        self.stdout.write_line(text)?;
        self.draw(drawn)
    }

    /// Displays the current state of the servers.
    pub(super) fn show(&mut self, cluster: &Cluster, views: &[View]) -> io::Result<()> {
        for index in 0..views.len() {
            if let Some(text) = self.describe_change(cluster, views, index) {
                self.print_line(&text)?;
            }
        }
        let names = cluster.servers.iter().map(|server| server.name.clone());
        self.last = names.zip(views.iter().cloned()).collect();
        if !self.has_suggested && views.iter().any(|view| view.state == State::Leader) {
            self.has_suggested = true;
            let text = suggestions(cluster, views, &self.data_dir_flag, self.page.as_deref());
            self.print_line(&text)?;
        }
        if self.is_terminal {
            let table = table(&rows(cluster, views), self.width());
            if table != self.drawn {
                let drawn = std::mem::take(&mut self.drawn);
                self.erase(&drawn)?;
                self.draw(table)?;
            }
        }
        Ok(())
    }

    /// Erases the table, once the servers are no longer polled.
    pub(super) fn close(&mut self) -> io::Result<()> {
        let drawn = std::mem::take(&mut self.drawn);
        self.erase(&drawn)
    }

    fn width(&self) -> usize {
        usize::from(self.stdout.size().1)
    }

    /// Describes a change of a server. On a terminal, the table shows state changes, so only an
    /// exit is reported. After a failure, the message includes the restart command.
    fn describe_change(&self, cluster: &Cluster, views: &[View], index: usize) -> Option<String> {
        let (server, view) = (cluster.servers.get(index)?, views.get(index)?);
        let before = self.last.get(&server.name).cloned().unwrap_or_default();
        if let (Some(status), None) = (view.ended, before.ended) {
            let exit = server.describe_exit(status);
            if status.success() {
                return Some(exit); // the user stopped or removed it
            }
            let again = format!("restart it with: kontiki dev start {}", server.name);
            return Some(format!("{exit}; {again}"));
        }
        let is_same = (view.state, view.term) == (before.state, before.term);
        if self.is_terminal || is_same {
            return None;
        }
        let address = cluster.endpoint(index);
        let mut text = format!("{} {address} {}", server.name, view.state.name());
        if matches!(
            view.state,
            State::Leader | State::Follower | State::Witness | State::Learner | State::NoLeader
        ) {
            write!(text, " term {}", view.term).ok()?;
        }
        if view.pid != 0 && view.state != State::Dead {
            write!(text, " pid {}", view.pid).ok()?;
        }
        Some(text)
    }

    fn draw(&mut self, text: String) -> io::Result<()> {
        if self.is_terminal && !text.is_empty() {
            self.stdout.write_str(&text)?;
            self.stdout.flush()?;
        }
        self.drawn = text;
        Ok(())
    }

    fn erase(&self, drawn: &str) -> io::Result<()> {
        if self.is_terminal && !drawn.is_empty() {
            self.stdout.clear_last_lines(height(drawn, self.width()))?;
        }
        Ok(())
    }
}

/// One server in the table.
struct Row {
    name: String,
    address: String,
    view: View,
}

fn rows(cluster: &Cluster, views: &[View]) -> Vec<Row> {
    let servers = cluster.servers.iter().zip(views).enumerate();
    let row = |(index, (server, view)): (usize, (&Server, &View))| Row {
        name: server.name.clone(),
        address: cluster.endpoint(index).replace("https://", ""),
        view: view.clone(),
    };
    servers.map(row).collect()
}

/// A column's title, its width, and the function that formats a cell.
type Column = (&'static str, usize, fn(&Row, u64) -> String);

/// The columns, most important first. Those that do not fit are omitted.
const COLUMNS: [Column; 9] = [
    ("NAME", 5, |row, _| row.name.clone()),
    ("ROLE", 9, |row, _| row.view.state.name().to_owned()),
    ("CLIENT ADDRESS", 15, |row, _| row.address.clone()),
    ("PID", 8, |row, _| match (row.view.state, row.view.pid) {
        (State::Dead, _) => String::new(),
        (_, 0) => "external".to_owned(),
        (_, pid) => pid.to_string(),
    }),
    ("TERM", 6, |row, _| row.view.term.to_string()),
    ("APPLIED", 10, |row, _| row.view.applied.to_string()),
    ("LAG", 8, |row, last| last.saturating_sub(row.view.applied).to_string()),
    ("APPLIED/S", 10, |row, _| row.view.rate.to_string()),
    ("VOTER", 5, |row, _| match row.view.votes {
        Some(true) => "yes".to_owned(),
        Some(false) => "no".to_owned(),
        None => String::new(),
    }),
];

/// No line exceeds `width`, because erasing a wrapped line would leave part of it behind.
fn table(rows: &[Row], width: usize) -> String {
    let last = rows.iter().map(|row| row.view.last).max().unwrap_or_default();
    let mut remaining = width.saturating_sub(1);
    let columns = COLUMNS.iter().take_while(|(_, width, _)| {
        let fits = *width < remaining;
        remaining = remaining.saturating_sub(width + 1);
        fits
    });
    let columns: Vec<&Column> = columns.collect();
    let line = |cell: &dyn Fn(&Column) -> String| {
        columns.iter().map(|column| format!(" {}", cell(column))).collect::<String>()
    };
    let mut text = format!("\n{}\n", line(&|(title, width, _)| padded(title, title, *width)));
    for row in rows {
        text.push_str(&line(&|(title, width, show)| {
            let cell = padded(title, &show(row, last), *width);
            match row.view.state {
                _ if *title != "ROLE" => cell,
                State::Leader => console::style(cell).green().to_string(),
                State::Dead | State::Silent | State::NoLeader => {
                    console::style(cell).red().to_string()
                }
                State::Starting | State::Follower | State::Witness | State::Learner => cell,
            }
        }));
        text.push('\n');
    }
    text
}

/// Aligns text to the left and numbers to the right.
fn padded(title: &str, text: &str, width: usize) -> String {
    let is_word = ["NAME", "ROLE", "CLIENT ADDRESS"].contains(&title);
    let alignment = if is_word { Alignment::Left } else { Alignment::Right };
    console::pad_str(text, width, alignment, Some("")).into_owned()
}

/// The number of terminal rows that `text` occupies. It may have wrapped since it was printed, if
/// the terminal became narrower.
fn height(text: &str, width: usize) -> usize {
    let rows = |line| console::measure_text_width(line).div_ceil(width.max(1)).max(1);
    text.lines().map(rows).sum()
}

/// The commands to suggest once the cluster is ready.
fn suggestions(
    cluster: &Cluster,
    views: &[View],
    data_dir_flag: &str,
    page: Option<&str>,
) -> String {
    let program = program_name();
    let leader = views.iter().position(|view| view.state == State::Leader).unwrap_or_default();
    let pid = views.get(leader).map_or(0, |view| view.pid);
    let name = cluster.servers.get(leader).map_or("", |server| server.name.as_str());
    let (first, second) = (cluster.endpoint(0), cluster.endpoint(1 % views.len().max(1)));
    let flags = cluster.client_flags();
    let mut text = format!(
        "\nready; try these commands in another terminal:\n  \
         etcdctl --endpoints {first}{flags} put hello world\n  \
         etcdctl --endpoints {second}{flags} get hello\n  \
         {program} put hello world --endpoints {first}{flags}\n  \
         {program} get hello --endpoints {second}{flags}\n"
    );
    if 2 < views.len() {
        text.push_str(&format!(
            "  kill -9 {pid}    # {name} is the leader; the cluster recovers within 2 s\n"
        ));
    }
    text.push_str(&format!(
        "  {program} dev add{data_dir_flag}    # see also: dev replace, remove, kill and start\n"
    ));
    if let Some(page) = page {
        text.push_str(&format!(
            "Open the web UI to monitor the cluster and inject faults:\n  {page}\n"
        ));
    }
    text.push_str("Press Ctrl-C to stop all servers.");
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows() -> Vec<Row> {
        let view = |state, applied| View {
            state,
            pid: 4_194_304,
            term: 12,
            applied,
            last: applied,
            votes: Some(state != State::Learner),
            ..View::default()
        };
        let server = |number: u64, state| Row {
            name: format!("n{number}"),
            address: format!("127.0.0.1:{}", 2369 + 10 * number),
            view: view(state, 1000 * number),
        };
        vec![server(1, State::Follower), server(2, State::Learner), server(3, State::Leader)]
    }

    #[test]
    fn no_line_of_the_table_is_wrapped_and_wide_terminals_show_more() {
        for width in 1..200 {
            let table = table(&rows(), width);
            assert_eq!(table.lines().count(), 5, "{table}");
            assert_eq!(height(&table, width), 5, "{width}: {table}");
        }
        let (narrow, wide) = (table(&rows(), 40), table(&rows(), 100));
        assert!(narrow.contains("leader") && !narrow.contains("APPLIED"), "{narrow}");
        let n2 = wide.lines().find(|line| line.contains("n2")).unwrap();
        let words: Vec<&str> = n2.split_whitespace().collect();
        let expected =
            ["n2", "learner", "127.0.0.1:2389", "4194304", "12", "2000", "1000", "0", "no"];
        assert_eq!(words, expected);
    }

    #[test]
    fn the_height_counts_wrapped_lines() {
        assert_eq!(height("\n12345678\n1234\n", 4), 4);
        assert_eq!(height("\n12345678\n1234\n", 0), 13);
    }
}
