//! Writes logs for ShiViz. Each event takes two lines: its text, then its node and vector clock.

use std::{collections::BTreeMap, fmt::Write as _, io, time::Duration};

use kontiki_raft::NodeId;

use super::{Event, Fault, Listener, Note, RunName, Sink, Summary};

/// The parser expression to enter in ShiViz.
pub const SHIVIZ_EXPRESSION: &str = r"(?<event>.*)\n(?<host>\S*) (?<clock>{.*})";

/// A vector clock: the number of known events of each node.
type Clock = BTreeMap<u64, u64>;

/// A [`Listener`] that writes runs as ShiViz logs with vector clocks.
#[derive(Debug)]
pub struct ShivizLog<W> {
    out: Sink<W>,
    clocks: BTreeMap<NodeId, Clock>,
    /// The sender's clock for each message. Kept after delivery, for duplicates.
    sent: BTreeMap<u64, Clock>,
}

impl<W: io::Write> ShivizLog<W> {
    /// Creates a listener that streams the log to `out`.
    pub fn new(out: W) -> Self {
        Self { out: Sink::new(out), clocks: BTreeMap::new(), sent: BTreeMap::new() }
    }

    /// Flushes the output.
    ///
    /// # Errors
    ///
    /// Returns the first write error.
    pub fn finish(&mut self) -> io::Result<()> {
        self.out.finish()
    }
}

impl<W: io::Write> Listener for ShivizLog<W> {
    fn begin(&mut self, _: &RunName) {
        self.clocks.clear();
        self.sent.clear();
    }

    fn event(&mut self, event: &Event<'_>) {
        let Some(node) = node_of(event.note) else { return };
        let clock = self.clocks.entry(node).or_default();
        if let Note::Delivered(Summary { number, .. }) = event.note {
            for (other, count) in self.sent.get(number).into_iter().flatten() {
                let known = clock.entry(*other).or_default();
                *known = (*known).max(*count);
            }
        }
        *clock.entry(node.get()).or_default() += 1;
        if let Note::Sent { message, .. } = event.note {
            self.sent.insert(message.number, clock.clone());
        }
        let mut text = format!("{}\n{node} {{", event.note.to_string().trim());
        for (at, (other, count)) in clock.iter().enumerate() {
            let comma = if at == 0 { "" } else { ", " };
            write!(text, "{comma}\"{}\": {count}", NodeId(*other))
                .expect("writing to a String cannot fail");
        }
        text.push_str("}\n");
        self.out.write(&text);
    }

    fn end(&mut self, _: Duration, _: Option<&str>) {
        self.out.flush();
    }
}

/// The node of an event. Link events have none.
const fn node_of(note: &Note) -> Option<NodeId> {
    match note {
        Note::Sent { message, .. } => Some(message.from),
        Note::Delivered(message) => Some(message.to),
        Note::Opened { node, .. }
        | Note::Wrote { node, .. }
        | Note::Durable { node, .. }
        | Note::WriteFailed { node }
        | Note::Applied { node, .. }
        | Note::Committed { node, .. }
        | Note::Became { node, .. }
        | Note::Purged { node, .. }
        | Note::Membership { node, .. }
        | Note::Full { node }
        | Note::SnapshotMade { node, .. }
        | Note::SnapshotOffered { node, .. }
        | Note::SnapshotReceived { node, .. }
        | Note::Restored { node, .. }
        | Note::Lost { node }
        | Note::Asked { node, .. }
        | Note::Answered { node, .. }
        | Note::Watches { node, .. }
        | Note::Told { node, .. } => Some(*node),
        Note::Fault(fault) => match fault {
            Fault::Crash(node)
            | Fault::Stop(node)
            | Fault::Start(node)
            | Fault::Pause(node)
            | Fault::Resume(node)
            | Fault::Rot(node)
            | Fault::SetBack(node) => Some(*node),
            Fault::Cut { .. } | Fault::Heal { .. } | Fault::Narrow { .. } | Fault::Slow { .. } => {
                None
            }
        },
        Note::Undelivered { .. } | Note::Remark(_) | Note::Rpc { .. } | Note::Annotation(_) => None,
    }
}
