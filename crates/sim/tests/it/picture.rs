//! Tests the outputs of a run: the JSON trace, the viewer page and the ShiViz log.

use std::{cell::RefCell, fs, io, path::Path, rc::Rc, time::Duration};

use kontiki_raft::NodeId;
use kontiki_sim::{
    Action, Event, Failure, JsonTrace, Listener, Listeners, Picture, Recorder, RunName, Setup,
    ShivizLog, World, fail_on_panic,
    labs::{self, Options},
};

/// A stored value that would inject markup if it were not escaped.
const NASTY: &str = "</script><img src=x onerror=\"alert('é')\">\u{2028}\\";

/// Captures a listener's output.
#[derive(Clone, Default)]
struct Written(Rc<RefCell<Vec<u8>>>);

impl io::Write for Written {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.borrow_mut().write(bytes)
    }
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Written {
    fn text(&self) -> String {
        String::from_utf8(self.0.borrow().clone()).expect("text")
    }
}

/// Two servers elect a leader, and store one value.
fn small_run(listener: impl Listener + 'static) -> Result<u64, Failure> {
    let listener: Rc<RefCell<dyn Listener>> = Rc::new(RefCell::new(listener));
    let mut listeners = Listeners::default();
    listeners.add(Rc::clone(&listener));
    let name = "a <small> run".to_owned();
    let run = RunName { name, seed: 1, nodes: 2, replay: "cargo test".to_owned() };
    listener.borrow_mut().begin(&run);
    let mut world = World::new(Setup::new(1, 2));
    world.set_recorder(Rc::new(RefCell::new(Recorder::telling(listeners))));
    world.start_all()?;
    let leads = |world: &World| world.status(NodeId(1)).and_then(|status| status.leader);
    assert!(world.run_until(Duration::from_secs(9), |world| leads(world).is_some())?);
    let leader = leads(&world).expect("a leader was elected");
    world.call(leader, Action::Put { key: 7, value: NASTY.into() }, None)?;
    world.run_for(Duration::from_millis(40))?;
    listener.borrow_mut().end(world.now(), Some("it broke"));
    Ok(world.digest())
}

fn trace() -> String {
    let written = Written::default();
    small_run(JsonTrace::new(written.clone())).expect("the run passes");
    written.text()
}

/// The trace format is documented, and this test detects changes to it. Set `UPDATE_GOLDENFILES=1`
/// to regenerate the expected trace.
#[test]
fn the_trace_matches_the_golden_file() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/trace.jsonl");
    let trace = trace();
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        fs::write(&path, &trace).unwrap();
    }
    let golden = fs::read_to_string(&path).unwrap();
    let differs = golden.lines().zip(trace.lines()).find(|(was, is)| was != is);
    assert_eq!(differs, None, "see docs/internals/trace-format.md");
    assert_eq!(golden.lines().count(), trace.lines().count());
}

#[test]
fn stored_values_are_escaped_in_the_trace_and_the_page() {
    let trace = trace();
    let stored = r#"\u003c/script>\u003cimg src=x onerror=\"alert('é')\">\u2028\\""#;
    assert_eq!(trace.matches(stored).count(), 1, "{trace}");
    assert!(!trace.contains('<'), "{trace}");

    let written = Written::default();
    small_run(Picture::new(written.clone())).expect("the run passes");
    let page = written.text();
    assert_eq!(page.matches("</script").count(), 2, "one for the viewer, one for the trace");
    // The page embeds exactly the trace.
    let (_, data) = page.split_once("<script type=\"application/x-ndjson\">\n").unwrap();
    assert_eq!(data, format!("{trace}</script>\n"));
}

#[test]
fn a_run_is_the_same_with_and_without_listeners() {
    let digest = small_run(Picture::new(io::sink())).expect("the run passes");
    assert_eq!(small_run(JsonTrace::new(io::sink())).expect("the run passes"), digest);

    let names = vec!["figure_8_2c".to_owned()];
    let options = Options { seed: Some(3), names, ..Options::default() };
    let mut listeners = Listeners::default();
    listeners.add(Rc::new(RefCell::new(Picture::new(io::sink()))));
    let told = labs::run_told(&options, &listeners).expect("a scenario");
    let alone = labs::run(&options, &|_| ()).expect("a scenario");
    assert_eq!(told.runs[0].digest, alone.runs[0].digest);
}

/// A vector clock that includes an event also includes all of its causal predecessors.
#[test]
fn shiviz_vector_clocks_respect_causality() {
    let written = Written::default();
    small_run(ShivizLog::new(written.clone())).expect("the run passes");
    let log = written.text();
    let events: Vec<(&str, &str)> = log.lines().zip(log.lines().skip(1)).step_by(2).collect();
    assert!(20 < events.len(), "{log}");
    let arrives =
        events.iter().find(|(text, _)| text.starts_with("delivered: n1")).expect("a message");
    assert!(arrives.1.starts_with("n2 {\"n1\": ") && arrives.1.contains("\"n2\": "), "{arrives:?}");
    let first = events.first().expect("an event");
    assert_eq!(first, &("--- n1 starts", "n1 {\"n1\": 1}"));
}

#[test]
fn a_write_error_is_returned_by_finish() {
    struct Full;
    impl io::Write for Full {
        fn write(&mut self, _: &[u8]) -> io::Result<usize> {
            Err(io::ErrorKind::StorageFull.into())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }
    let run = RunName::default();
    let (mut trace, mut page) = (JsonTrace::new(Full), Picture::new(Full));
    trace.begin(&run);
    page.begin(&run);
    for result in [trace.finish(), page.finish()] {
        assert_eq!(result.unwrap_err().kind(), io::ErrorKind::StorageFull);
    }
}

/// Every event type has a description in the viewer and a row in `docs/internals/trace-format.md`.
#[test]
fn every_event_is_described() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let read = |path: &str| fs::read_to_string(root.join(path)).unwrap();
    let (source, page) =
        (read("crates/sim/src/report/trace/json.rs"), read("docs/internals/trace-format.md"));
    let words = read("crates/sim/src/report/picture/words.js");
    let (_, names) = source.split_once("const fn name(").expect("the function that names events");
    let (names, _) = names.split_once("\n}\n").expect("the end of a function");
    let names: Vec<&str> = names.split('"').skip(1).step_by(2).collect();
    assert!(30 < names.len() && names.contains(&"power_loss"), "{names:?}");
    for name in names {
        assert!(words.contains(&format!("\n  {name}: ")), "{name} has no description in words.js");
        assert!(
            page.contains(&format!("`{name}`")),
            "{name} has no row in docs/internals/trace-format.md"
        );
    }
}

/// A failed assertion may abort the process, so its message must be written to the trace first.
#[test]
fn a_panic_is_the_last_line_of_a_trace() {
    struct Fragile(u32);
    impl Listener for Fragile {
        fn begin(&mut self, _: &RunName) {}
        fn event(&mut self, _: &Event<'_>) {
            self.0 += 1;
            assert!(self.0 < 50, "it has seen enough");
        }
        fn end(&mut self, _: Duration, _: Option<&str>) {}
    }
    let written = Written::default();
    let mut listeners = Listeners::default();
    listeners.add(Rc::new(RefCell::new(JsonTrace::new(written.clone()))));
    listeners.add(Rc::new(RefCell::new(Fragile(0))));
    let names = vec!["initial_election_2a".to_owned()];
    let options = Options { seed: Some(1), names, ..Options::default() };
    fail_on_panic();
    let report = labs::run_told(&options, &listeners).expect("a scenario");
    assert_eq!(report.failures.len(), 1);
    let text = written.text();
    let last = text.lines().last().expect("a line");
    assert!(last.contains("\"event\":\"failure\",\"what\":\"it has seen enough ("), "{last}");
    assert_eq!(text.matches("\"event\":\"failure\"").count(), 1);
}
